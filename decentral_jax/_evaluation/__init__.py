"""Evaluation during training: the averaged model, and the consensus distance."""
