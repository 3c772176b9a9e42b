"""What an adapter reads of a run by itself, to fit its trainer to that run."""

import contextlib
import logging
from typing import Any

from decentral_jax._core.numbers import PyTree
from decentral_jax.sites._files import MAX_UNTRAINED_BYTES
from decentral_jax.sites._models import manifest_of
from decentral_jax.sites._protocol._history import intact_record
from decentral_jax.sites._runtime._leaves import hosts_of
from decentral_jax.sites._runtime._reader import Reader

logger = logging.getLogger("decentral_jax.sites")

RECENT_ROUNDS = 8  # The last ones of a site that leaves may have no metrics.


def stored_names(store: Any, params: PyTree) -> tuple[list[str], list[str]] | None:
    """Returns the names of a run's trained and untrained leaves; None without a run.

    All processes that hold `params` must call it.
    """

    def read() -> tuple[list[str], list[str]] | None:
        if (manifest := manifest_of(store)) is None:
            return None
        return [*manifest["leaves"]], [*(manifest.get("untrained") or ())]

    return hosts_of(params).tell(read)


def can_share(untrained: list[Any], names: tuple[list[str], list[str]] | None) -> bool:
    """Returns whether a run takes some untrained arrays, and warns if it does not."""
    size = sum(array.nbytes for array in untrained)
    if size > MAX_UNTRAINED_BYTES:
        cause = f"has {size} bytes, too many to share"
        remedy = "freeze the layers whose state is fixed"
    elif untrained and names and not names[1]:
        cause = "is not part of this run, which has begun without it"
        remedy = "begin a new run from its weights"
    else:
        return bool(untrained)
    logger.warning(
        "the model's state that is not trained %s: each site keeps its own, such as "
        "its batch statistics, and the store has none. Save the model at a site that "
        "has trained, or %s",
        cause,
        remedy,
    )
    return False


def lowest_metrics(store: Any, params: PyTree, rounds: int) -> dict[str, float]:
    """Returns the lowest value of each metric in the last of some rounds with any.

    All processes that hold `params` must call it.
    """

    def read() -> dict[str, float]:
        lowest: dict[str, float] = {}
        with contextlib.closing(Reader(store)) as reader:
            for number in reversed(range(rounds)[-RECENT_ROUNDS:]):
                # The site reports a damaged record if it matters.
                record = reader.run(intact_record(number))
                for change in record.changes.values() if record else ():
                    for name, value in change.metrics.items():
                        lowest[name] = min(value, lowest.get(name, value))
                if lowest:
                    break
        return lowest

    return hosts_of(params).tell(read)
