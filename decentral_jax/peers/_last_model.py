"""How peers agree on one last model: the mean of all, with the same bits everywhere.

An attempt has three stages:

1. Means travel toward the root of a tree. Each peer waits for its later neighbors,
   averages with those that have chosen it, and offers the result to an earlier one.
2. The root's mean spreads, in rounds. Each peer keeps the mean of the most peers.
   Equal means have equal digests, and do not travel again.
3. A peer objects if its model is missing from that mean. The objection of the lowest
   such peer spreads, in rounds, and its paths are the tree of the next attempt. If
   nobody objects, the mean is the result.

The first tree is that of the schedule. Later ones lead around failed and ignored peers.
However many peers crash in a stage, those that stay connected end it with the same mean
or objection: news that reaches a peer at all does so within `Tree.rounds` rounds.
Like `_protocol`, this module neither computes nor waits.
"""

from collections.abc import Callable, Collection, Generator, Sequence
from typing import NamedTuple

from decentral_jax.peers._schedule import LAST, Schedule, Tree
from decentral_jax.peers._transfers import Arrays, Held, Snapshot
from decentral_jax.peers._wire import Kind

# Steps per attempt. Its last step answers neighbors that know of more peers, and
# therefore take more rounds.
SPAN = 2**32

# The peers through which an objection has come, from its author on; empty for none.
Path = tuple[int, ...]


class Mean(NamedTuple):
    """The mean of some peers' models. Of two means, the higher `rank` wins."""

    arrays: Arrays
    peers: float  # their number
    digest: str = ""
    members: tuple[int, ...] = ()  # their indices, in rising order

    @property
    def rank(self) -> tuple[float, str, tuple[int, ...]]:
        return self.peers, self.digest, self.members


class Round(NamedTuple):
    """The arguments of `Protocol.fetch`."""

    kind: Kind
    step: int
    snapshot: Snapshot | None
    sources: Collection[int]


def agree(
    index: int,
    schedule: Schedule,
    own: Arrays | None,
    present: Callable[[], set[int]],
    average: Callable[[Sequence[Mean]], Mean],
) -> Generator[Round, dict[int, Held], Mean | None]:
    """Yields rounds, takes the models that each has brought, and returns the result.

    Args:
      index: The number of this peer.
      schedule: Says who its neighbors are.
      own: Its model, or None if that is not finite.
      present: Returns the peers that are connected, and not ignored.
      average: Returns the mean of some means, with a digest.
    """
    known = present()  # A peer that joins later still has to train.
    tree = schedule.tree(index, known)
    own_mean = None if own is None else Mean(own, 1.0, members=(index,))

    def neighbors() -> list[int]:
        peers = present()
        current = schedule.tree(index, known & peers)
        return [j for j in current.earlier + current.later if j in peers]

    best = None
    paths: dict[int, Path] = {}
    # Each crash spoils one attempt at most. Links may fail and return forever.
    for attempt in range(tree.num_peers + 1):
        first = attempt * SPAN
        steps = [*range(first, first + tree.rounds), first + SPAN - 1]
        best = yield from _gather(first, tree, own_mean, present, average)
        best, is_settled = yield from _spread_mean(steps, best, neighbors)
        is_missing = own is not None and (best is None or index not in best.members)
        objects = is_missing or not is_settled
        path, paths = yield from _spread_objection(index, steps, objects, neighbors())
        # An objection is in vain if all neighbors have ended, or ignore this peer.
        if not path or not any(paths.values()):
            break
        children = [j for j, other in paths.items() if other == (*path, j)]
        tree = tree._replace(earlier=list(path[-2:-1]), later=children)

    # This answers all neighbors that go on.
    yield Round(Kind.PARTIAL, LAST, _offer(LAST, None), ())
    yield Round(Kind.RESULT, LAST, _offer(LAST, best), ())
    yield Round(Kind.OBJECTION, LAST, Snapshot(LAST, (), readers=neighbors()), ())
    if not paths:
        # Neighbors that ignore this peer may have made further attempts without it.
        arrived = yield Round(Kind.RESULT, LAST, None, neighbors())
        best = _best(_means(arrived)) or best
    return best or own_mean


def _gather(
    step: int,
    tree: Tree,
    own: Mean | None,
    present: Callable[[], set[int]],
    average: Callable[[Sequence[Mean]], Mean],
) -> Generator[Round, dict[int, Held], Mean | None]:
    """Runs stage 1. Returns the mean if this peer is a root, and otherwise None."""
    children = [j for j in tree.later if j in present()]
    arrived = yield Round(Kind.PARTIAL, step, None, children)
    means = ([own] if own else []) + _means(arrived)
    members = tuple(sorted(j for mean in means for j in mean.members))
    partial = average(means)._replace(members=members) if means else None
    parent = next((j for j in tree.earlier if j in present()), None)
    if parent is None:
        yield Round(Kind.PARTIAL, step, _offer(step, None), ())
        return partial
    yield Round(Kind.PARTIAL, step, _offer(step, partial)._replace(partner=parent), ())
    return None


def _spread_mean(
    steps: Sequence[int], best: Mean | None, neighbors: Callable[[], list[int]]
) -> Generator[Round, dict[int, Held], tuple[Mean | None, bool]]:
    """Runs stage 2. Returns the best mean, and whether the last round has kept it.

    If a better one arrives that late, a link is new, and others may have missed it.
    """
    offered = best
    for step in steps:
        offered = best
        arrived = yield Round(Kind.RESULT, step, _offer(step, offered), neighbors())
        best = _best(([offered] if offered else []) + _means(arrived))
    return best, best is offered


def _spread_objection(
    index: int, steps: Sequence[int], objects: bool, sources: list[int]
) -> Generator[Round, dict[int, Held], tuple[Path, dict[int, Path]]]:
    """Runs stage 3. Returns this peer's path, and the last ones of its neighbors.

    An objection travels only between two peers that both use each other's models,
    because means will travel back on its path.
    """
    path: Path = (index,) if objects else ()
    paths: dict[int, Path] = {}
    processes: dict[int, int] = {}
    for step in steps:
        options = [(*x, index) for x in paths.values() if x and index not in x]
        options += [path] if path else []
        path = min(options, key=lambda x: (x[0], len(x), x), default=())
        snapshot = Snapshot(step, (), members=path, readers=sources)
        arrived = yield Round(Kind.OBJECTION, step, snapshot, sources)
        # A neighbor that has missed a round, or has restarted, stays out: its objection
        # would come too late to reach everybody.
        paths = {
            j: answer.members
            for j, (answer, _) in arrived.items()
            if processes.setdefault(j, answer.process) == answer.process
        }
        sources = list(paths)
    return path, paths


def _offer(step: int, mean: Mean | None) -> Snapshot:
    if mean is None:
        return Snapshot(step, (), readers=())
    arrays, peers, digest, members = mean
    return Snapshot(step, arrays, weight=peers, digest=digest, members=members)


def _best(means: Sequence[Mean]) -> Mean | None:
    return max(means, key=lambda mean: mean.rank, default=None)


def _means(arrived: dict[int, Held]) -> list[Mean]:
    return [
        Mean(copy.arrays, answer.weight, answer.name, answer.members)
        for answer, copy in arrived.values()
    ]
