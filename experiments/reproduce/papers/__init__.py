"""The settings of each paper: one function that returns its `Experiment`."""
