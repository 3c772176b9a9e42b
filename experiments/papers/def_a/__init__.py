"""DEF and DEF-A: detached error feedback."""
