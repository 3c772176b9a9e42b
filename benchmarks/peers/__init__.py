"""Peers: runs with failures."""
