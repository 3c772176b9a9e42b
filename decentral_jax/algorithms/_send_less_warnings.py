"""Names the parts of an optimizer that `dj.send_less` cannot run as they are meant."""

import logging
import operator

import jax
import jax.numpy as jnp
import optax

from decentral_jax.transforms._gradient_scale import ScaleResponse

logger = logging.getLogger(__name__)

DECAY_FIRST = (
    "add the decay first, as in "
    "optax.chain(optax.add_decayed_weights(5e-4), dj.send_less(...))."
)


def warn_of_limits(response: ScaleResponse, params: optax.Params) -> None:
    """Logs a message with a remedy for each such part, without streaming."""
    _warn_of_scaled_gradients(response)
    # Which rows the batches use shows only on the devices, where nothing can be logged.
    pairs = zip(jax.tree.leaves(params), response.decays, strict=True)
    if any(decays and jnp.ndim(x) > 1 for x, decays in pairs):
        logger.info(
            "dj.send_less cannot tell whether a decayed array has rows or experts that "
            "no batch uses, which its outer momentum would rescale: exempt such an "
            "array with the argument mask of optax.adamw or optax.add_decayed_weights."
        )


def warn_of_streaming_limits(response: ScaleResponse, params: optax.Params) -> None:
    """Does the same for `streaming=True`."""
    _warn_of_scaled_gradients(response)
    if any(response.has_unknown_degree):
        logger.warning(
            "dj.send_less cannot tell whether this optimizer's steps grow with the "
            "gradient, as those of SGD do, and treats them like Adam's, which do not. "
            "If they do, its weight decay and its progress can be off: leave out "
            "streaming=True, or chain your own transformations of the gradient before "
            "dj.send_less."
        )


def _warn_of_scaled_gradients(response: ScaleResponse) -> None:
    if any(map(operator.and_, response.adds_decay, response.reads_params)):
        logger.warning(
            "dj.send_less divides gradients by up to the number of workers before this "
            "optimizer adds its weight decay, which makes the decay that much "
            "stronger: %s",
            DECAY_FIRST,
        )
    elif any(response.may_add_decay):
        logger.warning(
            "dj.send_less divides gradients by up to the number of workers, and cannot "
            "tell whether this optimizer then adds a weight decay to them, which would "
            "be that much stronger. If it does, %s",
            DECAY_FIRST,
        )
    if response.has_threshold:
        logger.warning(
            "dj.send_less divides gradients by up to the number of workers before this "
            "optimizer compares them with a threshold, as clipping does, which makes "
            "the threshold that much higher. To clip each worker's gradient at the "
            "threshold itself, clip first, as in "
            "optax.chain(optax.clip_by_global_norm(1.0), dj.send_less(...))."
        )
