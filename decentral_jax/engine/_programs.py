"""Compiled programs: the workers' gradient and the master's step."""

import functools
import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import make_single_device_sharding

from decentral_jax._core.numbers import wide, with_dtypes_of
from decentral_jax.transforms._asynchronous._delays import wanted
from decentral_jax.transforms._base._noise import with_noise

NO_MESH = jax.sharding.Mesh(np.empty((), object), ())
# A jax.Device, which type checkers do not accept as a type.
Device = Any


class Model(NamedTuple):
    """What the master sends to the workers."""

    params: optax.Params
    state: Any  # variables that are not trained, or None if there are none


def widened(model: Model) -> Model:
    """Returns the model in which the master adds up steps, at least float32."""
    return jax.tree.map(
        lambda x: wide(x) if jnp.issubdtype(x.dtype, jnp.inexact) else x, model
    )


class Result(NamedTuple):
    """What a worker computes for the master from a model and a batch."""

    grads: optax.Updates
    state: Any  # the new model state, or None if there is none


def evaluate(
    gradient: Callable[..., Any], has_aux: bool, model: Model, batch: Any
) -> tuple[Result, dict[str, Any]]:
    """Calls the user's gradient function; returns the metrics with the loss, too."""
    args = (model.params, batch) if model.state is None else (*model, batch)
    if not has_aux:
        return Result(gradient(*args), None), {}
    (loss, aux), grads = gradient(*args)
    state, metrics = (None, aux) if model.state is None else aux
    return Result(grads, state), {"loss": loss, **metrics}


def shapes(tree: Any, device: Device | None = None) -> Any:
    """Returns the types of arrays, to lower programs with, for a device if given."""
    sharding = None if device is None else make_single_device_sharding(device)

    def struct(x):
        weak = getattr(x, "weak_type", False)
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding, weak_type=weak)

    return jax.tree.map(struct, tree)


class Gradients:
    """A gradient function with a check for finite values, compiled per device.

    `compute` is a function from a model and a batch to the result and the metrics.
    """

    def __init__(self, compute: Callable[..., Any]):
        def checked(model, batch):
            result, metrics = compute(model, batch)
            # Integers and PRNG keys in the model state are always finite.
            finite = [
                jnp.isfinite(leaf).all()
                for leaf in jax.tree.leaves(result)
                if jnp.issubdtype(leaf.dtype, jnp.inexact)
            ]
            return result, metrics, jnp.stack(finite).all()

        self._jitted = jax.jit(checked)
        self._compiled: dict[tuple[Any, ...], Any] = {}

    def prepare(self, device: Device, model: Model, batch: Any) -> None:
        """Compiles for arguments of these types, with this thread's JAX settings."""
        key = _key(device, batch)
        if key not in self._compiled:
            args = shapes((model, batch), device)
            self._compiled[key] = self._jitted.lower(*args).compile()

    def __call__(self, device: Device, model: Model, batch: Any) -> tuple[Any, ...]:
        """Returns the result, the metrics, and whether the result is finite."""
        # JAX compiles for batches of other shapes when they arrive.
        program = self._compiled.get(_key(device, batch), self._jitted)
        return program(model, batch)


def _key(device: Device, batch: Any) -> tuple[Any, ...]:
    """Returns a hashable key for a device and the types of a batch."""
    leaves, structure = jax.tree.flatten(batch)
    return device, structure, *((leaf.shape, leaf.dtype) for leaf in leaves)


def step_of(
    optimizer: optax.GradientTransformation,
    model: Model,
    master: Model,
    opt_state: optax.OptState,
    share: float,
    num_workers: int,
    has_loss: bool,
) -> Callable[[int], Callable[..., Any]]:
    """Returns a function that compiles the master's step for a number of results.

    The step takes the master's model, the optimizer state, which it donates, a list of
    results, and the optimizer's keyword arguments: the staleness, the worker if there
    is one result, and with `has_loss` the loss as `value`. It returns the model for the
    workers, or None if it is that of the master, the latter, and the optimizer state
    after one update with the mean gradient. The mean of the results' model states has a
    `share` in the new one.
    """
    optimizer = optax.with_extra_args_support(optimizer)
    types, wider = (
        [leaf.dtype for leaf in jax.tree.leaves(tree)] for tree in (model, master)
    )

    def step(master, opt_state, results, extra_args):
        mean = jax.tree.map(_mean, *(result.grads for result in results))
        given = wanted(extra_args, opt_state)
        with with_noise("workers", num_workers / len(results)):
            updates, new = optimizer.update(mean, opt_state, master.params, **given)
        params = optax.apply_updates(master.params, updates)
        states = [result.state for result in results]
        state = jax.tree.map(functools.partial(_blend, share), master.state, *states)
        master = Model(params, state)
        sent = with_dtypes_of(master, model) if types != wider else None
        return sent, master, with_dtypes_of(new, opt_state)

    # Do not donate the model, because workers may still read it.
    jitted = jax.jit(step, donate_argnums=1)
    device = jax.tree.leaves(model.params)[0].device
    model, master, opt_state = shapes((model, master, opt_state), device)
    number = jax.ShapeDtypeStruct((), jnp.int32)
    extra_args = {"staleness": number}
    if has_loss:
        extra_args["value"] = jax.ShapeDtypeStruct((), jnp.result_type(float))

    @functools.cache
    def compiled(count):
        results = [Result(*model)] * count
        given = extra_args | ({"worker": number} if count == 1 else {})
        return jitted.lower(master, opt_state, results, given).compile()

    return compiled


def _mean(*leaves: jax.Array) -> jax.Array:
    """Returns the mean of some arrays, at least float32."""
    # Sums in half precision would overflow, or stop growing.
    return functools.reduce(operator.add, map(wide, leaves)) / len(leaves)


def _blend(share: float, old: jax.Array, *new: jax.Array) -> jax.Array:
    """Returns a leaf of the new model state, in which the mean of `new` has a share."""
    if not jnp.issubdtype(old.dtype, jnp.inexact):
        return new[-1]
    # A weight of 1 must replace the old value exactly.
    return _mean(*new) if share == 1 else (1 - share) * old + share * _mean(*new)
