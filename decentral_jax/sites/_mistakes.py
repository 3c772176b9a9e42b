"""Mistakes of a site's program that the site can see, and their remedies."""

import logging

from decentral_jax.sites._protocol._pacing import LASTING

logger = logging.getLogger("decentral_jax.sites")


def report_ended_run() -> None:
    logger.warning(
        "this run has already ended, so the site gets its last model, which any "
        "further step would change: for a new run, pass another address. "
        "dj.sites.load only reads the model, and dj.sites.fork trains on from it"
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
        "these weights",
        leaf,
    )


def report_schedule_free() -> None:
    logger.warning(
        "the state of a schedule-free optimizer holds a model that exchanges do not "
        "reach: wrap the optimizer in dj.follow_exchanges. Evaluate the common model, "
        "and not one from that state"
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
