"""Memory for arrays that arrive, which is used again when nobody refers to them.

The system gives new memory page by page, and that takes longer than filling it.
"""

import weakref
from collections import deque

import numpy as np

ALIGNMENT = 64  # bytes; JAX uses aligned arrays on a CPU without a copy
# Smaller blocks are cheap. With larger ones, memory matters more than this time.
SPARE_BYTES = range(2**16, 2**23 + 1)
_spare: deque[np.ndarray] = deque(maxlen=8)  # which any thread may append to


def empty(size: int) -> np.ndarray:
    """Returns aligned bytes with any content."""
    is_reused = size in SPARE_BYTES
    block = _take_spare(size + ALIGNMENT) if is_reused else None
    if block is None:
        block = np.empty(size + ALIGNMENT, np.uint8)
    start = -block.ctypes.data % ALIGNMENT
    # All views of this array keep it alive, because its base is no NumPy array.
    array = np.frombuffer(block.data[start : start + size], np.uint8)
    if is_reused:
        weakref.finalize(array, _spare.append, block).atexit = False
    return array


def _take_spare(size: int) -> np.ndarray | None:
    for _ in range(len(_spare)):
        try:
            block = _spare.popleft()
        except IndexError:  # Another peer of this process was faster.
            break
        if block.size == size:
            return block
        _spare.append(block)
    return None
