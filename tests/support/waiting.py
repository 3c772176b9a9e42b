"""How long a test waits for a program whose speed it does not check."""

# Seconds. Other tests share the cores, and machines differ in speed. This stays below
# `faulthandler_timeout`, which ends the process of pytest itself.
LONGEST_WAIT = 900
