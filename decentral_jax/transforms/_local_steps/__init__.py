"""Steps between averages. Begin with Multi-Level Local SGD, in `_mll_sgd.py`."""
