"""What all families share: checks of arguments, the local optimizer, and stacks."""
