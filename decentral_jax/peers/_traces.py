"""Traces of peers: whose models each peer used in each of its steps."""

import array
import dataclasses
import functools
import logging
import os
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

# A pickle may name `Heard` as a class of this module.
from decentral_jax.peers._records import Heard, read
from decentral_jax.peers._schedule import FOUND

if TYPE_CHECKING:
    from matplotlib.axes import Axes


logger = logging.getLogger(__name__)


@dataclasses.dataclass(frozen=True, eq=False)
class Trace:
    """Says which neighbors' models each peer used in each step of a run.

    The trace sorts the steps of all peers into *rounds*, which `dj.peers.replay`
    computes one after the other. In a round, each peer finishes at most one step, and
    only if earlier rounds have computed the models that the step uses.

    In the shapes below, K is the number of rounds, and n is the number of peers. The
    entry `[k, i]` of an array describes peer `i` in round `k`.

    Attributes:
      steps: The step that each peer is working on in each round, `[K, n]`. In round `k`
        of a replay, give worker `i` the batch that peer `i` used in step `steps[k, i]`.
      ends: Whether the peer finishes its current step in the round, `[K, n]`. Copying a
        neighbor's model instead of taking a step (see `joins`) also counts as
        finishing.
      numbers: A label for the model that the peer offers its neighbors, `[K, n]`. The
        label is normally the peer's current step. However, the step can go back when
        the peer copies a neighbor's model, for example after a restart. The labels keep
        rising even then, so that no two models of a peer share a label. If `numbers` is
        None, `steps` takes its place.
      used: Entry `[k, i, j]` says which model of peer `j` was used by peer `i` in round
        `k`. The entry is that model's label from `numbers`, or -1 if no model of peer
        `j` was used. The shape is `[K, n, n]`.
      joins: Whether the peer copied a neighbor's model instead of taking a step, for
        example because it started late. The shape is `[K, n]`.
      catches_up: Whether a running peer that had fallen behind or been disconnected
        copied a neighbor's model, either as part of a step or instead of one. Without
        an outer optimizer, the peer adds the step's update to the copy, so `joins` is
        False. With an outer optimizer, the copy replaces the step, so `joins` is True
        as well. The shape is `[K, n]`.
      seconds: Time at which the peer finished its step, from `time.time()` or, with
        `dj.peers.simulate`, since the start of the simulation. The entry is NaN if the
        peer finished no step in the round. The shape is `[K, n]`.
      peers: Entry `i` is the `Peer.index` of the peer in column `i` of the arrays
        above. This attribute is set only for a real run with `Peer(join=...)`, where
        each peer identifies itself by a random index. A peer that restarts in such a
        run gets a new index, and so a new column. For other traces, `peers` is None.
    """

    steps: np.ndarray
    ends: np.ndarray
    used: np.ndarray
    joins: np.ndarray
    catches_up: np.ndarray
    seconds: np.ndarray
    numbers: np.ndarray | None = None
    peers: Sequence[int] | None = None

    if not TYPE_CHECKING:  # Type checkers would accept any attribute.

        def __getattribute__(self, name: str) -> Any:
            # `used` can be large, so it may be a function until somebody reads it, by
            # its name or through `vars`.
            fields = super().__getattribute__("__dict__")
            if name in ("used", "__dict__") and callable(fields.get("used")):
                fields["used"] = fields["used"]()
            return super().__getattribute__(name)

    def __getstate__(self) -> dict[str, Any]:
        return vars(self)

    def __len__(self) -> int:
        """Returns the number of rounds K."""
        return len(self.steps)

    @property
    def num_peers(self) -> int:
        """Number of peers n."""
        return self.steps.shape[1]

    def plot(self, ax: "Axes | None" = None) -> "Axes":
        """Draws the progress of each peer over time, on new axes if `ax` is None.

        Dots mark when a peer adopted the model of a neighbor, for example because it
        had fallen behind. Requires matplotlib.

        Example:
          >>> import decentral_jax as dj
          >>> ring = dj.topology.ring(4)
          >>> trace = dj.peers.simulate(ring, [1.0, 1.3, 2.6, 5.7], 50, staleness=None)
          >>> axes = trace.plot()
        """
        # Import here, because matplotlib is an optional dependency.
        import matplotlib.pyplot as plt

        if ax is None:
            ax = plt.figure(figsize=(6, 4), layout="constrained").subplots()
        seconds = self.seconds - np.nanmin(self.seconds)
        for i, (time, steps) in enumerate(zip(seconds.T, self.steps.T, strict=True)):
            ends, taken = self.ends[:, i], (self.joins | self.catches_up)[:, i]
            (line,) = ax.plot(time[ends], steps[ends], label=f"peer {i}")
            ax.plot(time[taken], steps[taken], "o", color=line.get_color())
        ax.set(xlabel="seconds", ylabel="step")
        ax.legend()
        return ax


def arrange(records: Sequence[Sequence[Heard]]) -> Trace:
    """Merges the peers' `Peer.trace` logs into one `Trace`, for replaying the run.

    `records` has one log per peer. For each step, a log has a `dj.peers.Heard` entry
    that says which neighbors' models the peer used, and from which steps these models
    came. If you build the logs yourself, put the log of peer `i` at position `i` of
    `records`.

    Raises:
      ValueError: If the logs do not fit together, for example because a peer used a
        model from a peer whose log is missing.

    Example:
      >>> import decentral_jax as dj
      >>> one = [dj.peers.Heard(0, {1: 0}, 1.0), dj.peers.Heard(1, {1: 0}, 2.0)]
      >>> two = [dj.peers.Heard(0, {0: 1}, 2.5)]   # slower
      >>> dj.peers.arrange([one, two]).steps.tolist()
      [[0, 0], [1, 0]]
    """
    # Each entry has the process of the peer itself, and those of the others.
    own = [x[0].processes.keys() - x[0].steps.keys() if x else () for x in records]
    named = {next(iter(each), i): records[i] for i, each in enumerate(own)}
    if max(named, default=0) < FOUND:
        # The columns of the trace are the workers of the topology.
        named = dict(sorted(named.items()))
    trace, problem = _arranged(named)
    if problem:
        raise ValueError(problem)
    return trace


def _arranged(records: Mapping[int, Sequence[Heard]]) -> tuple[Trace, str]:
    """Arranges steps in rounds; also says why this ends before the records do."""
    n, problem = len(records), ""
    peers = {i: _Recorded(i, record) for i, record in records.items()}
    place = {i: k for k, i in enumerate(peers)}
    rows = []
    # Round, peer, neighbor, and number of each model that was used, in a flat list.
    uses = array.array("i")
    while any(peer.left for peer in peers.values()):
        # A model exists once the peer has begun the step.
        ready = {
            i: models
            for i, peer in peers.items()
            if peer.left and None not in (models := _used(peer.left[0], peers)).values()
        }
        if not ready:
            i, heard = next((i, x.left[0]) for i, x in peers.items() if x.left)
            problem = (
                f"peer {i} used models {dict(heard.steps)} in step {heard.step}, but "
                "the records of the peers end at steps "
                f"{[x.step for x in peers.values()]}: pass all records."
            )
            break
        ends, joins, catches_up = np.zeros((3, n), bool)
        seconds = np.full(n, np.nan)
        steps = np.array([peer.step for peer in peers.values()], np.int32)
        numbers = np.array([peer.number for peer in peers.values()], np.int32)
        for i, models in ready.items():
            k, heard = place[i], peers[i].end()
            for j, number in models.items():
                assert number is not None
                uses.extend((len(rows), k, place[j], number))
            ends[k], joins[k], seconds[k] = True, heard.joined, heard.seconds
            catches_up[k] = heard.caught_up
        rows.append((steps, ends, joins, catches_up, seconds, numbers))
    if not rows:
        raise ValueError(problem or "records must contain at least one step, got none.")
    steps, ends, *others = map(np.array, zip(*rows, strict=True))
    used: Any = functools.partial(_dense, np.array(uses, np.int32), len(rows), n)
    indices = [*peers] if max(peers) >= FOUND else None
    return Trace(steps, ends, used, *others, peers=indices), problem


def _dense(uses: np.ndarray, num_rounds: int, n: int) -> np.ndarray:
    """Returns `Trace.used` from four numbers per model that was used."""
    rounds, peers, neighbors, numbers = uses.reshape(-1, 4).T
    used = np.full((num_rounds, n, n), -1, np.int32)
    used[rounds, peers, neighbors] = numbers
    return used


class _Recorded:
    """A peer whose record is being arranged."""

    def __init__(self, index: int, record: Sequence[Heard]):
        self._index = index
        self.left = deque(record)  # entries that have no round yet
        # Records may begin in a later step, if the run continues from a checkpoint.
        first = record[0] if record and not record[0].joined else Heard(0, {}, 0.0)
        self._model = first.processes.get(index, 0), first.step
        # The step that the peer has begun, and the number of its model in this step.
        self.step = self.number = first.step
        # Numbers of all its models so far, by process and step.
        self.numbers = {self._model: self.number}

    def end(self) -> Heard:
        """Ends the first entry that is left, begins the next step, and returns it."""
        heard = self.left.popleft()
        step = max(heard.steps.values()) if heard.caught_up else heard.step
        step += not heard.joined and not heard.caught_up
        process = heard.processes.get(self._index, 0)
        if (process, step) != self._model:
            if not heard.processes and (process, step) in self.numbers:
                raise ValueError(
                    f"peer {self._index} returned to step {step} after step "
                    f"{self.step - 1}: its models cannot be told apart by their steps."
                )
            self.number = max(step, self.number + 1)
            self._model, self.step = (process, step), step
        # A run that continues from checkpoints begins the same step in a new process.
        after = self.left[0] if self.left and not self.left[0].joined else heard
        for each in (process, after.processes.get(self._index, 0)):
            self.numbers[each, step] = self.number
        return heard


def _used(heard: Heard, peers: Mapping[int, _Recorded]) -> dict[int, int | None]:
    """Returns the numbers of the models that a peer used, or None for unknown ones."""
    used: dict[int, int | None] = {}
    for j, step in heard.steps.items():
        numbers = peers[j].numbers if j in peers else {}
        # No entry names the process of a peer that ended in its first step.
        first = numbers.get((0, step))
        used[j] = numbers.get((heard.processes.get(j, 0), step), first)
    return used


def load_trace(folder: str | os.PathLike) -> Trace:
    """Reads the trace that peers have recorded with `Peer(record=folder)`.

    The folder must have one file per peer, so first collect the files from all
    machines. `load_trace` accepts a file that lacks the last steps of its peer, for
    example because a disk was full. Other peers may have used models from these missing
    steps. `load_trace` then leaves out every step that depends on such a model, and
    logs a warning.

    Raises:
      FileNotFoundError: If the folder has no records.
      ValueError: If a file is malformed, is too large, or has a newer format than this
        release knows. The error is also raised if the files contain no usable step.
      ValueError: If the files are not named `0.jsonl`, `1.jsonl`, and so on, without a
        gap. The number in a name is the peer's index. Peers created with
        `Peer(join=...)` have random indices, so gaps are allowed for their files.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, tempfile
      >>> alone = dj.topology.complete(1)
      >>> me = {"index": 0, "addresses": ["127.0.0.1:0"]}
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     with dj.peers.Peer(jnp.ones(2), alone, record=folder, **me) as peer:
      ...         params = peer.start(peer.params).mixed()
      ...     dj.peers.load_trace(folder).num_peers
      1
    """
    files = Path(folder).expanduser().glob("*.jsonl")
    paths = sorted(files, key=lambda path: (len(path.stem), path.stem))
    if not paths:
        raise FileNotFoundError(f"{folder} has no records of peers.")
    numbers = [int(path.stem) if path.stem.isdecimal() else -1 for path in paths]
    if numbers != [*range(len(paths))] and min(numbers) < FOUND:
        raise ValueError(
            f"{folder} has the records {[path.name for path in paths]}: add those of "
            "the other peers, and remove copies."
        )
    records = map(read, paths)
    trace, problem = _arranged(dict(zip(numbers, records, strict=True)))
    if problem:
        logger.warning("the trace ends after %d rounds: %s", len(trace), problem)
    return trace
