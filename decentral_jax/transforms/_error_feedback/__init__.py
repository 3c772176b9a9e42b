"""Compression that sends later what it leaves out. Begin with DEF, in `_def.py`."""
