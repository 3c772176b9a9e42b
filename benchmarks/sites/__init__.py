"""Measurements of `dj.sites`: failures, real sizes, many sites, and torchft."""
