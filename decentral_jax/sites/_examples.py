"""The examples at the numbered places of a run.

The passes over the data follow each other, each in an order of its own. These orders
must never change, because a stored run holds only places.
"""

import concurrent.futures
import functools
import hashlib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from decentral_jax._core.numbers import PyTree
from decentral_jax.data._examples import as_examples
from decentral_jax.sites._protocol._spans import Spans

ROUNDS = 6  # of the cipher
MULTIPLIERS = np.uint64(0xBF58476D1CE4E5B9), np.uint64(0x94D049BB133111EB)


class Order(NamedTuple):
    """What determines the order of a run's examples."""

    seed: str
    reshuffles: bool  # see `Division`
    regroups: bool  # likewise


class Examples(NamedTuple):
    """Data with an index."""

    count: int
    batch: Callable[[np.ndarray, Order], PyTree]  # takes a result of `numbers_at`

    @classmethod
    def of(cls, data: Any, threads: int = 0, repeat: bool = False) -> "Examples":
        """Takes these arguments of `Site.batches`."""
        if repeat and not _is_grain(data):
            raise TypeError(
                f"repeat=True needs a MapDataset of Grain, got a {type(data).__name__}:"
                " leave it out, and pass the number of passes as epochs."
            )
        if isinstance(data, list):
            raise TypeError(
                "data must not be a list, which could hold examples or arrays of them: "
                "pass a tuple of arrays, such as (images, labels), or np.stack(data)."
            )
        is_tree = not jax.tree_util.all_leaves([data])
        if is_tree or isinstance(data, np.ndarray | jax.Array):
            arrays, count = as_examples(data)
            return cls(
                count, lambda rows, _: jax.tree.map(lambda x: x[rows % count], arrays)
            )
        has_index = hasattr(data, "__len__") and hasattr(data, "__getitem__")
        if not has_index or isinstance(data, str | bytes | Mapping):
            raise TypeError(
                f"data must have a length and an index, got a {type(data).__name__}: "
                "pass arrays, or a source such as a MapDataset of Grain."
            )
        count = len(data)

        @functools.lru_cache(4)
        def source_of(epoch: int, order: Order) -> Any:
            if not _is_grain(data):
                return data
            from decentral_jax.sites import _grain  # Grain is optional.

            return _grain.in_epoch(data, epoch, order.reshuffles, order.regroups)

        def batch(numbers: np.ndarray, order: Order) -> PyTree:
            def example(number: int) -> Any:
                epoch, index = (0, number) if repeat else divmod(number, count)
                return _read(source_of(epoch, order), index)

            return _stacked(_mapped(example, numbers, threads))

        return cls(count, batch)


def _is_grain(data: Any) -> bool:
    return any(
        kind.__name__ == "MapDataset" and kind.__module__.startswith("grain.")
        for kind in type(data).__mro__
    )


def _mapped(example: Callable[[int], Any], numbers: np.ndarray, threads: int) -> list:
    def examples(group: np.ndarray) -> list[Any]:
        return [example(number) for number in group.tolist()]

    if threads <= 1:
        return examples(numbers)
    groups = np.array_split(numbers, min(len(numbers), threads))
    with concurrent.futures.ThreadPoolExecutor(threads) as pool:
        return [x for read in pool.map(examples, groups) for x in read]


def _read(data: Any, index: int) -> Any:
    try:
        return data[index]
    except Exception as error:
        error.add_note(f"site.batches was reading data[{index}].")
        raise


def _stacked(examples: list[Any]) -> PyTree:
    def stack(*values: Any) -> np.ndarray:
        return np.stack([np.asarray(x) for x in values])

    try:
        # A list in an example is one of numbers, such as tokens.
        return jax.tree.map(stack, *examples, is_leaf=_is_value)
    except ValueError as error:
        raise ValueError(
            "the examples of data must have one structure and one shape, to form a "
            f"batch: pad or cut them, and filter them beforehand. NumPy says: {error}"
        ) from error


def _is_value(part: Any) -> bool:
    if part is None:
        raise ValueError("an example is None, as those that Grain's filter drops are")
    return isinstance(part, list)


def numbers_at(places: Spans, examples: int, seed: str) -> np.ndarray:
    """Returns each place's index in the data, plus the examples of earlier passes."""
    numbers = np.concatenate([np.arange(span.start, span.stop) for span in places])
    epochs, within = np.divmod(numbers, examples)
    for epoch in np.unique(epochs).tolist():
        own = within[epochs == epoch].astype(np.uint64)
        indices = _shuffled(own, examples, f"{seed}/{epoch}")
        numbers[epochs == epoch] = epoch * examples + indices
    return numbers


def _shuffled(places: np.ndarray, size: int, seed: str) -> np.ndarray:
    """Returns some entries of a permutation, which may be too long for the memory.

    A Feistel cipher permutes the numbers below a power of two. Repeating it leads each
    number that has left the range back into it.
    """
    keys = np.frombuffer(hashlib.sha512(seed.encode()).digest(), "<u8")[:ROUNDS]
    bits = max((size - 1).bit_length(), 2)
    numbers, is_outside = places.copy(), np.ones(len(places), bool)
    while is_outside.any():
        numbers[is_outside] = _enciphered(numbers[is_outside], bits, keys)
        is_outside = numbers >= size
    return numbers


def _enciphered(numbers: np.ndarray, bits: int, keys: np.ndarray) -> np.ndarray:
    low_bits = np.uint64(bits // 2)
    high_bits = np.uint64(bits) - low_bits
    for key in keys:
        high, low = numbers >> low_bits, numbers & ((1 << low_bits) - 1)
        mixed = (low ^ key) * MULTIPLIERS[0]
        mixed = (mixed ^ (mixed >> 32)) * MULTIPLIERS[1]
        numbers = (low << high_bits) | (high ^ (mixed >> (64 - high_bits)))
    return numbers
