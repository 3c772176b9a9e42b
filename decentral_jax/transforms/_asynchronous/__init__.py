"""Masters that apply stale gradients. Begin with APAM, in `_apam.py`."""
