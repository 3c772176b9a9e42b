"""The mathematics of the outer rules, which transformations and sites share.

Stored runs of sites are replayed with it, so its results must never change.
"""
