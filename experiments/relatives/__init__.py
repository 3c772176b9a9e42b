"""Experiments with algorithms other than those of the five papers."""
