"""The memory of this process."""

import ctypes
import sys


def release_free_memory() -> None:
    """Returns to the system what glibc keeps for later, often a model's worth."""
    if sys.platform == "linux" and hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)
