"""Gossip between neighbors, by `ppermute`. Begin with DeTAG, in `_detag.py`."""
