"""Five unlike tasks, on which each call keeps the settings of the all-reduce."""
