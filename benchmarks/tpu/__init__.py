"""TPU estimates: commands that analyze programs for TPUs, with `compiled`."""
