"""Compiled programs: what the compilers of GPUs and TPUs make of a training step."""
