"""Orders of the training examples. Begin with D-GraB, in `_d_grab.py`."""
