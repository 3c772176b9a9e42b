"""Arrays of examples, and their random orders."""

import zlib

import jax
import numpy as np

from decentral_jax._core.checks import check_unmasked
from decentral_jax._core.numbers import PyTree
from decentral_jax._processes._agreement import agrees
from decentral_jax._workers._workers import Workers

# So many examples are compared between processes. All would take too long on a disk.
NUM_COMPARED = 64


def random_bits(size: int, seed: int, *stream: int) -> np.ndarray:
    """Returns random integers that no version of NumPy changes, unlike its others."""
    generator = np.random.PCG64(np.random.SeedSequence(seed, spawn_key=stream))
    return generator.random_raw(size)


def permutation(size: int, seed: int, *stream: int) -> np.ndarray:
    """Returns a random order of `range(size)`."""
    return np.argsort(random_bits(size, seed, *stream), kind="stable")


def check_equal_in_processes(
    data: PyTree, num_examples: int, workers: Workers, remedy: str
) -> None:
    """Raises a ValueError unless the workers' processes have the same examples."""
    if workers.local.size == workers.num_workers:
        return
    rows = random_bits(NUM_COMPARED, seed=0) % np.uint64(num_examples)
    samples = [x[rows] for x in jax.tree.leaves(data)]
    # The bytes of an array of objects are addresses.
    checksums = [zlib.crc32(x.tobytes()) for x in samples if not x.dtype.hasobject]
    if not agrees("dealing out examples", [num_examples, checksums]):
        raise ValueError(
            "data must be equal in all processes, because the seed deals its examples "
            f"out to the workers, but it differs: load the same data in each, or "
            f"{remedy}."
        )


def as_examples(data: PyTree) -> tuple[PyTree, int]:
    """Returns the data as NumPy arrays, and the number of examples."""
    for path, x in jax.tree.leaves_with_path(data):
        place = jax.tree_util.keystr(path) or "the top"
        check_unmasked("data", x, place)
        # Other array types, such as those of HDF5 files, do not support the indexing.
        if not isinstance(x, np.ndarray | jax.Array) or np.ndim(x) == 0:
            raise TypeError(
                "data must hold NumPy arrays with one entry per example, got a "
                f"{type(x).__name__} at {place}: pass np.asarray(...) of it, or read "
                "other sources with Grain."
            )
    sizes = sorted({len(x) for x in jax.tree.leaves(data)})
    if len(sizes) != 1:
        raise ValueError(
            "data must hold arrays with the same number of examples, got "
            f"{sizes}: pass a pytree such as (images, labels)."
        )
    return jax.tree.map(np.asarray, data), sizes[0]
