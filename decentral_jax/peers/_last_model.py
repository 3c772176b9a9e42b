"""How peers agree on one last model: the mean of all, with the same bits everywhere.

1. Means travel toward the root of a tree. Each peer waits for its later neighbors,
   averages with those that have chosen it, and offers the result to an earlier one.
2. The root's mean spreads, in rounds. Each peer keeps the mean of the most peers.
3. Step 2 runs again, in case the root has failed. Whoever has no mean yet now offers
   its own from step 1. Equal means have equal digests, and do not travel again.

If peers fail, those that are still connected end with the mean of as many as possible.
Like `_protocol`, this module neither computes nor waits.
"""

from collections.abc import Callable, Collection, Generator, Sequence
from typing import NamedTuple

from decentral_jax.peers._schedule import LAST, Tree
from decentral_jax.peers._transfers import Arrays, Held, Snapshot
from decentral_jax.peers._wire import Kind


class Mean(NamedTuple):
    """The mean of some peers' models. Of two means, the higher `rank` wins."""

    arrays: Arrays
    peers: float  # their number
    digest: str = ""

    @property
    def rank(self) -> tuple[float, str]:
        return self.peers, self.digest


class Round(NamedTuple):
    """The arguments of `Protocol.fetch`."""

    kind: Kind
    step: int
    snapshot: Snapshot | None
    sources: Collection[int]


def agree(
    index: int,
    tree: Tree,
    own: Arrays | None,
    present: Callable[[], Collection[int]],
    average: Callable[[Sequence[Mean]], Mean],
) -> Generator[Round, dict[int, Held], Mean | None]:
    """Yields rounds, takes the models that each has brought, and returns the result.

    Args:
      index: The number of this peer.
      tree: Its neighbors.
      own: Its model, or None if that is not finite.
      present: Returns the neighbors that are connected.
      average: Returns the mean of some means, with a digest.
    """

    def offer(step: int, mean: Mean | None, partner: int | None) -> Snapshot:
        if mean is None:
            # A peer that is its own partner gives nobody anything.
            return Snapshot(step, (), partner=index)
        arrays, peers, digest = mean
        return Snapshot(step, arrays, weight=peers, digest=digest, partner=partner)

    arrived = yield Round(Kind.PARTIAL, 0, None, tree.later)
    means = ([] if own is None else [Mean(own, 1.0)]) + _means(arrived)
    partial = average(means) if means else None
    parent = next((j for j in tree.earlier if j in present()), None)
    chosen = index if parent is None else parent
    yield Round(Kind.PARTIAL, 0, offer(0, partial, chosen), ())

    best = partial if parent is None else None
    for step in range(2 * tree.rounds):
        if step == tree.rounds:
            best = best or partial
        neighbors = tree.earlier + tree.later
        arrived = yield Round(Kind.RESULT, step, offer(step, best, None), neighbors)
        means = ([best] if best else []) + _means(arrived)
        best = max(means, key=lambda mean: mean.rank, default=None)
    # Neighbors that know of more peers take more rounds. This answers all of them.
    yield Round(Kind.RESULT, LAST, offer(LAST, best, None), ())
    return best


def _means(arrived: dict[int, Held]) -> list[Mean]:
    return [
        Mean(x.copy.arrays, x.answer.weight, x.answer.name) for x in arrived.values()
    ]
