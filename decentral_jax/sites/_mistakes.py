"""Mistakes of a site's program that the site can see, and their remedies."""

import logging
import math

from decentral_jax.sites._protocol._pacing import LASTING
from decentral_jax.sites._runtime._background import Arrival

logger = logging.getLogger("decentral_jax.sites")


def report_arrival(
    arrival: Arrival, step: int, num_steps: int | None, *, is_new: bool, differs: bool
) -> None:
    """Warns if a site, which started at a step, probably meant another run.

    `differs` says whether the common model is another one than the site has passed.
    """
    if arrival.step >= (num_steps or math.inf):
        logger.warning(
            "this run has already ended, so the site gets its last model, which any "
            "further step would change: for a new run, pass another address. "
            "dj.sites.load only reads the model, and dj.sites.fork trains on from it"
        )
    elif step and is_new:
        logger.warning(
            "this address held no run, so one begins at step %d. If you meant to "
            "continue a run, check the address, and the bucket's rules for deleting",
            step,
        )
    elif differs and not (arrival.has_own_first_model or arrival.is_fork or step):
        logger.warning(
            "the run has begun from other parameters than this site's, which are not "
            "used. If yours are pretrained, start a new run at another address, and "
            "give them to every site"
        )


def report_own_start() -> None:
    logger.warning(
        "this site has taken a step from its own params, which would undo the run's "
        "progress, and continues from the common model instead: start your loop with "
        "params = site.params. If the optimizer holds a model of its own, such as "
        "master weights, wrap it in dj.follow_exchanges"
    )


def report_undone_exchanges(leaf: str) -> None:
    logger.warning(
        "this site's steps undo what the exchanges bring to %r, so the run may end "
        "worse than one machine. Continue from the result of site.sync. If the "
        "optimizer holds master weights, wrap it in dj.follow_exchanges, or give Site "
        "these weights. If each step overwrites the leaf, as with the scales of fp8 "
        "layers, mark that state with the argument untrained",
        leaf,
    )


def report_model_in_optimizer(leaf: str) -> None:
    logger.warning(
        "the optimizer's state holds a model at %r, which exchanges do not reach, as "
        "with master weights and schedule-free optimizers: wrap the optimizer in "
        "dj.follow_exchanges. Evaluate the common model, and not one from that state",
        leaf,
    )


def report_unaligned(counters: list[str], step: int, *, is_known: bool) -> None:
    """Names counters that are not at the run's step. Some are known to be right so."""
    logger.log(
        logging.INFO if is_known else logging.WARNING,
        "this site has jumped to step %d, and leaves these counters of its optimizer "
        "alone, because it cannot tell what they mean: %s. If a schedule reads one, "
        "set it before each step, as in optax.tree.set(opt_state, "
        "gradient_step=jnp.int32(site.step)), or use optax.scale_by_schedule",
        step,
        ", ".join(counters),
    )


def report_earlier_model() -> None:
    logger.warning(
        "these params are of an earlier step, so the site ends with the common model, "
        "without them and without its last steps: to go back to a model, pass it to "
        "site.keep, and get it with dj.sites.load or dj.sites.fork"
    )


def report_unsent(steps: int) -> None:
    if steps:
        logger.warning(
            "this site leaves the run, and up to %d of its last steps are lost: end "
            "with site.finish(params), or with site.leave(params)",
            steps,
        )


def check_progress(fruitless: int) -> None:
    """Raises if a site that keeps diverging would use up the steps of the run."""
    if fruitless >= LASTING:
        raise RuntimeError(
            f"this site has diverged {fruitless} times in a row, and no other site "
            "makes progress. The run keeps its last sound model and its steps: start "
            "the site again, and add `if site.has_diverged: opt_state = "
            "optimizer.init(params)` to its loop. If it has that, lower the learning "
            "rate, or go back with dj.sites.fork. A fork also accepts larger changes."
        )
