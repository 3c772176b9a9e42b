"""Entry point of the engine: argument checks, start, and end of a run."""

import contextlib
import functools
import math
import os
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.checks import (
    check_arrays,
    check_int,
    check_interval,
    check_optimizer,
    check_trees,
)
from decentral_jax._core.numbers import with_dtypes_of
from decentral_jax.engine._actors import Actors
from decentral_jax.engine._master import Master, Options, Run, result_of
from decentral_jax.engine._programs import (
    NO_MESH,
    Device,
    Model,
    evaluate,
    shapes,
    widened,
)
from decentral_jax.engine._progress import Progress
from decentral_jax.engine._state import Saver, State
from decentral_jax.engine._threads import Threads
from decentral_jax.transforms._base._inspection import check_base
from decentral_jax.transforms._base._worker_counts import check_worker_count


def run(
    gradient: Callable[..., Any],
    params: optax.Params,
    batches: Callable[[int], Iterator[Any]],
    optimizer: optax.GradientTransformation,
    num_gradients: int,
    *,
    num_workers: int,
    has_aux: bool = False,
    model_state: Any = None,
    opt_state: optax.OptState | None = None,
    synchronous: bool = False,
    max_staleness: int | None = None,
    devices: Sequence[Device] | None = None,
    master_device: Device | None = None,
    actors: Mapping[str, Any] | None = None,
    timeout: float = 60.0,
    max_failures: int = 100,
    max_refused: int = 100,
    on_progress: Callable[[Progress], Any] | None = None,
    checkpoints: str | os.PathLike | None = None,
    checkpoint_every: int = 1000,
) -> Run:
    r"""Trains with workers that compute gradients in parallel, each at its own pace.

    By default, the master applies the gradients one at a time, in the order in which
    they arrive. In tick :math:`k`, it receives the gradient :math:`g_{w_k}` of worker
    :math:`w_k`, which is :math:`\tau_k` ticks stale, and sends the new parameters to
    that worker only:

    .. math:: x_{k+1} = x_k + \mathrm{optimizer}\bigl(g_{w_k}(x_{k - \tau_k})\bigr).

    A worker that fails is replaced, and tries the same batch again. The master refuses
    gradients with NaN or infinity. :doc:`/reference/engine` has programs, and the rules
    for failures, checkpoints, and model state.

    Args:
      gradient: A function that takes the parameters and a batch, and returns the
        gradient, such as `jax.grad(loss_fn)`. `run` compiles it with `jax.jit`.
      params: Initial parameters, a pytree of floating-point arrays. The master stores
        half-precision arrays as float32, and converts them back before it sends them to
        the workers.
      batches: A function that takes a worker's index, and returns an iterator over that
        worker's batches. Each batch is a pytree of arrays. Every worker needs at least
        one batch. When a worker's iterator ends, the other workers continue without
        that worker. A batch with a new shape causes a new compilation of `gradient`.
        After a failure, the function is called again, and must return the same batches.
      optimizer: The master's optax optimizer. It must not use a line search. It must
        not exchange data between workers either, which rules out algorithms such as
        `dj.send_less`. `run` passes each gradient's staleness to the optimizer's
        `update` as the keyword argument `staleness`, which `dj.scale_by_staleness`
        reads. If `gradient` also returns the loss (see `has_aux`), `run` passes that
        loss to `update` as the keyword argument `value`.
      num_gradients: Total number of gradients that the master applies.
      num_workers: Number of workers.
      has_aux: Pass True if `gradient` returns `((loss, metrics), grads)`, as
        `jax.value_and_grad(loss_fn, has_aux=True)` does. `metrics` is a dictionary from
        names to real numbers or arrays of fixed shapes. `Run.metrics` records these
        metrics, and the loss under the name `"loss"`.
      model_state: Initial model state, such as batch statistics, as a pytree of arrays.
        If you pass it, you must also pass `has_aux=True`. `gradient` must then take the
        parameters, the model state, and a batch, and return
        `((loss, (model_state, metrics)), grads)`. The master averages the returned
        states.
      opt_state: Initial optimizer state, by default `optimizer.init(params)`.
      synchronous: With True, the master waits for one gradient from each worker that
        has batches left, and applies the mean of these gradients. The last update
        averages only as many gradients as are needed to reach `num_gradients`.
      max_staleness: Upper bound on the staleness of a gradient, or None for no bound.
        In asynchronous training, the bound must be at least `num_workers - 1`. To keep
        a slow worker's gradient within the bound, the master may delay applying the
        gradients of fast workers.
      devices: Devices to which the workers are assigned in round-robin order, unless
        you pass `actors`. The default is all devices of this process.
      master_device: The device of the master; by default, the first of `devices`. To
        keep it free of workers, pass only the other ones as `devices`.
      actors: With None, the workers are threads of this process. With a dictionary of
        Ray's options, such as `{}` or `{"num_gpus": 1}`, each worker is an actor of
        Ray, and uses the first device that is visible to it.
      timeout: If no worker sends anything for this many seconds, the master raises a
        `TimeoutError`. This includes loading the first batches, and the start and
        compilation of actors.
      max_failures: Maximum total number of times that a failed worker is replaced. One
        more failure ends the run with an error, as does the third one with one batch.
      max_refused: The run ends with an error if more than this many gradients of one
        worker in a row contain NaN or infinity.
      on_progress: A function that the master calls after each update. It receives a
        `Progress`, which holds the number of applied gradients, the current parameters,
        and more. To show a progress line, pass `dj.engine.progress_line()`. The master
        waits until this function returns.
      checkpoints: Folder in which to save checkpoints. If it already holds a complete
        one, the run resumes, and the saved values replace `params`, `model_state`, and
        `opt_state`. `batches` must then return the same batches as before. To extend a
        finished run, pass a larger `num_gradients`.
      checkpoint_every: Number of applied gradients between two checkpoints. A last one
        is saved at the end of the run.

    Returns:
      A `Run` with the final model, the metrics, and the trace of :math:`w_k` and
      :math:`\tau_k`. Evaluate `Run.eval_params`.

    Raises:
      TypeError, ValueError: If an argument is invalid, or inconsistent with the others.
        For example, a `ValueError` is raised if JAX cannot trace `gradient` with a
        worker's first batch, or if `opt_state` or the checkpoint was made for
        parameters of other shapes.
      ValueError: If all workers run out of batches before `num_gradients` gradients
        have been applied.
      RuntimeError: If workers fail more than `max_failures` times in total, or three
        times with one batch, or if writing a checkpoint fails in the background.
      FloatingPointError: If more than `max_refused` gradients of one worker in a row
        are not finite.
      TimeoutError: If the master hears from no worker for `timeout` seconds.
      ImportError: If you pass `actors` and Ray is not installed, or if you pass
        `checkpoints` and Orbax is not installed.

    Example:
      >>> import jax, jax.numpy as jnp, optax
      >>> from decentral_jax import engine
      >>> def loss(x, target):
      ...     return jnp.sum((x - target) ** 2)
      >>> def batches(worker):
      ...     while True:
      ...         yield jnp.full(3, float(worker))
      >>> result = engine.run(
      ...     jax.grad(loss), jnp.zeros(3), batches, optax.sgd(0.1), 20, num_workers=2
      ... )
      >>> len(result.trace), result.refused, result.replaced
      (20, 0, [])
    """
    # Check all arguments before any work starts.
    for name, value in (("gradient", gradient), ("batches", batches)):
        if not callable(value):
            raise TypeError(f"{name} must be a function, got {value!r}.")
    _check_model(params, model_state, has_aux)
    check_optimizer("optimizer", optimizer)
    n = check_int("num_workers", num_workers, minimum=1)
    check_interval("timeout", timeout, 0, threading.TIMEOUT_MAX, closed="neither")
    options = Options(
        num_gradients=check_int("num_gradients", num_gradients, minimum=1),
        num_workers=n,
        synchronous=synchronous,
        has_loss=has_aux,
        max_staleness=_bound(max_staleness, 1 if synchronous else n),
        timeout=float(timeout),
        max_failures=check_int("max_failures", max_failures, minimum=0),
        max_refused=check_int("max_refused", max_refused, minimum=0),
        checkpoint_every=check_int("checkpoint_every", checkpoint_every, minimum=1),
        on_progress=on_progress,
        mesh=jax.sharding.get_mesh(),
    )
    devices = jax.local_devices() if devices is None else list(devices)
    if not devices:
        raise ValueError("devices must hold at least one device, got none.")
    if master_device is None:
        master_device = devices[0]
    elif not isinstance(master_device, jax.Device):
        raise TypeError(
            f"master_device must be one device, got {master_device!r}: pass, for "
            "example, jax.local_devices()[0]."
        )

    with contextlib.ExitStack() as stack:
        # Each array is on one device, even if the caller's other arrays are not.
        stack.enter_context(jax.set_mesh(NO_MESH))
        # The initial state, on the master's device, or that of the latest checkpoint.
        with jax.default_device(master_device):
            model = _on(master_device, Model(params, model_state))
            state = _initial(optimizer, model, opt_state, master_device, n)
        saver = None
        if checkpoints is not None:
            saver = Saver(checkpoints, master_device, synchronous)
            stack.enter_context(saver.checkpoints)
            state = saver.restore(state, options.num_gradients)
        if len(state.applied) == options.num_gradients:
            return result_of(state, options)

        # Create the workers: threads, or Ray actors.
        compute = functools.partial(evaluate, gradient, has_aux)
        common = compute, batches, state.next_batches
        if actors is None:
            workers = Threads(*common, devices, master_device)
        else:
            workers = Actors(*common, state.model, master_device, actors)

        def stop(error, *_):
            # Do not wait long for busy workers if the caller waits for an error, or has
            # pressed Ctrl-C.
            workers.stop(min(options.timeout, 1.0) if error else options.timeout)

        stack.push(stop)
        master = Master(state, optimizer, workers, saver, options)
        master.prepare(functools.partial(_check, gradient, has_aux, state.model))
        return master.train()


def _check_model(params: optax.Params, model_state: Any, has_aux: bool) -> None:
    """Checks the initial model, and that the gradient can return a new state of it."""
    check_trees("params", params)
    if model_state is None:
        return
    check_arrays("model_state", model_state)
    if not has_aux:
        raise ValueError(
            "model_state needs has_aux=True, got has_aux=False: the gradient function "
            "must return the new model state. Pass jax.value_and_grad(loss_fn, "
            "has_aux=True) of a loss that returns loss, (model_state, metrics)."
        )


def _on(device: Device, tree: Any, **options: Any) -> Any:
    """Copies a tree to a device."""
    # The type of an array that `device_put` returns still contains the caller's mesh.
    copies = jax.device_put(tree, device, **options)
    return jax.tree.map(lambda x: x.addressable_data(0), copies)


def _initial(
    optimizer: optax.GradientTransformation,
    model: Model,
    opt_state: optax.OptState | None,
    device: Device,
    num_workers: int,
) -> State:
    """Returns the initial state, with the optimizer state if it is valid."""
    master = widened(model)
    model = with_dtypes_of(master, model)
    init = jax.jit(optimizer.init)
    expected = jax.eval_shape(init, master.params)
    check_base(expected, alone=True)
    check_worker_count(expected, num_workers)
    if opt_state is None:
        own = init(master.params)
    else:
        check_arrays("opt_state", opt_state)
        # The state may also be that of `optimizer.init` with half precision.
        narrow = jax.eval_shape(init, model.params)
        _check_like(
            "opt_state must have",
            opt_state,
            "optimizer.init(params)",
            (expected, narrow),
            ": pass a state of the same optimizer and model, or None to start from "
            "optimizer.init(params). In Flax nnx, pass nnx.as_pure of the parameters "
            "and of nnx.Optimizer.opt_state.",
        )
        # The master's step donates its state: never that of the caller.
        own = with_dtypes_of(_on(device, opt_state, may_alias=False), expected)
    return State(model, master, own, next_batches=[0] * num_workers)


def _bound(max_staleness: int | None, num_workers: int) -> float:
    """Returns the valid bound on the staleness; infinity if there is none."""
    if max_staleness is None:
        return math.inf
    bound = check_int("max_staleness", max_staleness, minimum=0)
    # All workers compute their first gradient from the initial parameters. The master
    # applies these one at a time, so the last is at least num_workers - 1 updates old.
    if bound < num_workers - 1:
        raise ValueError(
            f"max_staleness must be at least num_workers - 1 = {num_workers - 1}, got "
            f"{bound}: the last of {num_workers} gradients computed in parallel has "
            "this staleness. Pass a larger bound or fewer workers."
        )
    return bound


def _check(
    gradient: Callable[..., Any], has_aux: bool, model: Model, worker: int, batch: Any
) -> None:
    """Checks the types that a gradient function returns, without computing them."""
    stateful = model.state is not None
    remedy = "pass jax.grad(loss_fn) of a loss that returns one number."
    returned = "(model_state, metrics)" if stateful else "metrics"
    if has_aux:
        remedy = (
            "pass jax.value_and_grad(loss_fn, has_aux=True) of a loss that returns "
            f"loss, {returned}, where loss is one number and metrics is a dictionary."
        )
    args = (model.params, model.state, batch) if stateful else (model.params, batch)
    try:
        result = jax.eval_shape(gradient, *shapes(args[:-1]), batch)
    except Exception as error:
        names = "params, model_state, and" if stateful else "params and"
        raise ValueError(
            f"gradient must be a function of {names} a batch, but with the first "
            f"batch of worker {worker} it raised {type(error).__name__}: {error} If it "
            f"is not a gradient, {remedy}"
        ) from error
    where = f"with the first batch of worker {worker}: {remedy}"
    # Take the nested pairs apart.
    grads, state = result, None
    if has_aux:
        try:
            (loss, aux), grads = result
            state, metrics = aux if stateful else (None, aux)
            valid = _types(loss)[0].endswith("[]") and isinstance(metrics, dict)
        except (TypeError, ValueError, IndexError):
            valid = False
        if not valid:
            raise ValueError(
                f"gradient must return ((loss, {returned}), grads), got "
                f"{jax.tree.structure(result)} {where}"
            )
        _check_metrics(metrics, where)
    # The trees must have the structure, shapes, and dtypes of the model.
    must = "gradient must return"
    _check_like(must, grads, "params", [model.params], f" {where}")
    _check_like(must, state, "model_state", [model.state], f" {where}")


def _check_like(
    must: str, tree: Any, name: str, valid: Sequence[Any], remedy: str
) -> None:
    """Checks that a tree has the structure, shapes, and dtypes of a valid one."""
    for what, of in (("structure", jax.tree.structure), ("shapes and dtypes", _types)):
        if of(tree) not in map(of, valid):
            raise ValueError(
                f"{must} the {what} of {name}, {of(valid[0])}, got {of(tree)}{remedy}"
            )


def _check_metrics(metrics: dict[str, Any], where: str) -> None:
    """Checks the names and types of the metrics that a gradient function returns."""
    if "loss" in metrics:
        raise ValueError(
            "gradient must not return a metric with the name 'loss', under which the "
            "loss itself is recorded: rename it."
        )
    for name, value in metrics.items():
        dtype = getattr(value, "dtype", None)
        kinds = jnp.floating, jnp.integer, jnp.bool
        if not isinstance(name, str) or not any(
            dtype is not None and jnp.issubdtype(dtype, kind) for kind in kinds
        ):
            raise ValueError(
                "gradient must return metrics that map names to real numbers or "
                f"arrays, got {name!r}: {value!r} {where}"
            )


def _types(tree: Any) -> list[str]:
    """Returns the shapes and dtypes of all leaves in words."""
    return [jax.typeof(leaf).str_short() for leaf in jax.tree.leaves(tree)]
