"""Placement of workers on devices, and of their state and data.

`Workers(n)` places n workers on the available devices: one worker per device, several
workers per device (folding), or all workers on one device. A step that is written for
one worker runs unchanged in each layout and returns the same numbers, up to rounding.
"""

from decentral_jax._workers._in_turns import in_turns
from decentral_jax._workers._scan import scan
from decentral_jax._workers._workers import Workers

__all__ = ["Workers", "in_turns", "scan"]
