"""Iterations against the spectral gap of the graph."""
