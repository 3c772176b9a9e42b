"""Names the parts of an optimizer that `dj.send_less` cannot run as they are meant."""

import logging
import operator
import re

import jax
import jax.numpy as jnp
import optax

from decentral_jax.transforms._gradient_scale import ScaleResponse

logger = logging.getLogger(__name__)

# The usual names of arrays of which a batch uses only some rows. Which rows it uses
# shows only on the devices, from where nothing can be logged.
TABLES = re.compile("embed|table|wte|expert", re.IGNORECASE)


def warn_of_limits(response: ScaleResponse, params: optax.Params) -> None:
    """Logs a warning with a remedy for each such part."""
    warn_of_scaled_gradients(response, params)
    _warn_of_tables(response, params)


def warn_of_scaled_gradients(response: ScaleResponse, params: optax.Params) -> None:
    """Logs those of the warnings that also hold with `streaming=True`."""
    if any(map(operator.and_, response.adds_decay, response.reads_params)):
        logger.warning(
            "dj.send_less divides gradients by up to the number of workers before this "
            "optimizer adds its weight decay, which makes the decay that much "
            "stronger: add the decay first, as in "
            "optax.chain(optax.add_decayed_weights(5e-4), dj.send_less(...))."
        )
    if response.has_threshold:
        logger.warning(
            "dj.send_less divides gradients by up to the number of workers before this "
            "optimizer compares them with a threshold, as clipping does, which makes "
            "the threshold that much higher. To clip each worker's gradient at the "
            "threshold itself, clip first, as in "
            "optax.chain(optax.clip_by_global_norm(1.0), dj.send_less(...))."
        )


def _warn_of_tables(response: ScaleResponse, params: optax.Params) -> None:
    pairs = zip(jax.tree.leaves_with_path(params), response.decays, strict=True)
    decayed = [path for (path, x), decays in pairs if decays and jnp.ndim(x) > 1]
    names = [jax.tree_util.keystr(x, simple=True, separator="/") for x in decayed]
    if tables := list(filter(TABLES.search, names)):
        logger.warning(
            "the optimizer decays %s, so the outer momentum of dj.send_less will "
            "rescale any rows or experts in it that no batch uses. If there are such, "
            "exempt this array from the decay, with the argument mask of optax.adamw "
            "or optax.add_decayed_weights, or pass streaming=True.",
            tables[0] + (f" (and {len(tables) - 1} more)" if tables[1:] else ""),
        )
