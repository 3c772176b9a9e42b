"""The main experiments of the five papers. To copy the program, begin at `train.py`."""
