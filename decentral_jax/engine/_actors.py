"""Workers as Ray actors: one process per worker, on this host or on others."""

import contextlib
import functools
import importlib
import os
import queue
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax

from decentral_jax._processes._gpus import memory_share
from decentral_jax.engine._programs import Device, Gradients, Model, shapes
from decentral_jax.engine._worker import (
    Failed,
    Gradient,
    Ready,
    Report,
    Skipping,
    Worker,
    callers_settings,
)

LOOPBACK = "127.0.0.1"


class Actor:
    """A worker in its own process, on the first device that the process sees.

    `drawn` is the number of batches to skip, because an earlier actor has drawn them.
    `model` is a tree of `jax.ShapeDtypeStruct`.
    """

    def __init__(
        self,
        index: int,
        drawn: int,
        compute: Callable[..., Any],
        batches: Callable[[int], Iterator[Any]],
        model: Model,
        settings: Mapping[str, Any],
    ):
        for name, value in settings.items():
            jax.config.update(name, value)
        self._device = device = jax.local_devices()[0]
        self._gradients = Gradients(compute)
        self._worker = Worker(index, batches, self._gradients, device, device, drawn)
        self._index = index
        self._model = model

    def report(self, model: Model | None = None) -> tuple[Report, int]:
        """Draws a batch, or computes the gradient of the next one if given a model.

        Returns the report, and the number of batches that have been used.
        """
        worker = self._worker
        try:
            report = worker.start() if model is None else worker.compute(model)
            if isinstance(report, Ready):
                # If this fails, the master's own check fails too, with a better
                # message.
                with contextlib.suppress(Exception):
                    self._gradients.prepare(self._device, self._model, report.batch)
            elif isinstance(report, Gradient):
                report = report._replace(value=jax.device_get(report.value))
        except Exception as error:
            report = Failed(self._index, _sendable(error))
        return report, worker.used


def _sendable(error: Exception) -> Exception:
    """Returns an exception, or its text if it cannot be pickled and unpickled."""
    pickle = importlib.import_module("ray.cloudpickle")
    try:
        return pickle.loads(pickle.dumps(error))
    except Exception:
        return RuntimeError("".join(traceback.format_exception(error)))


class Actors:
    """Workers as Ray actors, with `options` of Ray such as `{"num_gpus": 1}`.

    If an actor's process dies, a new actor replaces it and skips the batches that were
    already `drawn` and used. The batch that was lost with the process is drawn again.
    The device of the `master` receives gradients.
    """

    def __init__(
        self,
        compute: Callable[..., Any],
        batches: Callable[[int], Iterator[Any]],
        drawn: Sequence[int],
        model: Model,
        master: Device,
        options: Mapping[str, Any],
    ):
        try:
            import ray  # pyright: ignore[reportMissingImports]
            import ray.exceptions  # pyright: ignore[reportMissingImports]
        except ImportError as error:
            raise ImportError(
                f"actors={options} needs Ray: pip install ray, or pass actors=None for "
                "threads."
            ) from error
        self._ray = ray
        self._started_ray = not ray.is_initialized()
        if self._started_ray:
            _start_ray(ray)
        self._master = master
        self._actors: dict[int, Any] = {}  # by the worker's number
        self._drawn = list(drawn)  # batches that each worker has used
        self._pending: dict[Any, int] = {}  # from a pending call to the worker's number
        try:
            # Ray would restart an actor at its first batch.
            actor = ray.remote(Actor).options(
                **{**_sharing_gpus(options), "max_restarts": 0, "max_task_retries": 0}
            )
        except BaseException:
            self.stop(0)
            raise
        # Actors adopt the caller's JAX settings, and compile for these types.
        self._create = functools.partial(
            actor.remote,
            compute=compute,
            batches=batches,
            model=shapes(model),
            settings=callers_settings(),
        )

    def start(self, worker: int) -> None:
        """Starts or restarts a worker, which draws a batch."""
        if worker not in self._actors:
            self._actors[worker] = self._create(worker, self._drawn[worker])
        self._pending[self._actors[worker].report.remote()] = worker

    def prepare(self, worker: int, model: Model, batch: Any) -> None:
        """Does nothing, because actors compile when they start."""

    def send(self, worker: int, model: Model) -> None:
        """Makes a worker compute the gradient of its next batch."""
        model = jax.device_get(model)
        self._pending[self._actors[worker].report.remote(model)] = worker

    def next_report(self, timeout: float) -> Report:
        """Returns the next report to arrive; raises `queue.Empty` after the timeout."""
        done, _ = self._ray.wait(list(self._pending), timeout=timeout)
        if not done:
            raise queue.Empty
        worker = self._pending.pop(done[0])
        try:
            report, self._drawn[worker] = self._ray.get(done[0])
        except self._ray.exceptions.RayError as error:
            # The process has died: the next `start` creates a new actor.
            self._ray.kill(self._actors.pop(worker))
            return Failed(worker, error)
        if isinstance(report, Skipping):
            self.start(worker)
        # Put the gradient on the master's device before the master uses it.
        if isinstance(report, Gradient):
            value = jax.block_until_ready(jax.device_put(report.value, self._master))
            report = report._replace(value=value)
        return report

    def stop(self, seconds: float) -> None:
        """Kills all actors without waiting for them."""
        for actor in self._actors.values():
            self._ray.kill(actor)
        if self._started_ray:
            self._ray.shutdown()


def _sharing_gpus(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns options with which actors do not reserve a GPU that is not theirs."""
    share = options.get("num_gpus") or 0
    if share >= 1:
        return options
    # Without a share, an actor sees all GPUs, and may use what it needs of the first.
    variables = memory_share(share or 1.0)
    given = dict(options.get("runtime_env") or {})
    given["env_vars"] = variables | given.get("env_vars", {})
    return {**options, "runtime_env": given}


def _start_ray(ray: Any) -> None:
    """Starts Ray on this machine only, so that it listens only on loopback.

    Anyone who can reach a port of Ray can run code. To use a cluster, call `ray.init`
    beforehand, or set `RAY_ADDRESS`.
    """
    if os.environ.get("RAY_ADDRESS"):
        ray.init()
        return
    import ray._private.ray_constants as constants  # pyright: ignore[reportMissingImports]

    # Ray's servers listen on 127.0.0.1 if that is the node's address, and otherwise on
    # all addresses. `init` replaces this address by that of a network card unless
    # clusters are disabled, which is the default on macOS and Windows.
    enabled = constants.ENABLE_RAY_CLUSTER
    constants.ENABLE_RAY_CLUSTER = False
    try:
        ray.init("local", include_dashboard=False, _node_ip_address=LOOPBACK)
    finally:
        constants.ENABLE_RAY_CLUSTER = enabled
    address = ray.util.get_node_ip_address()
    if address != LOOPBACK:
        ray.shutdown()
        raise RuntimeError(
            f"Ray {ray.__version__} started on {address} instead of {LOOPBACK}, where "
            "other machines can reach it, and was stopped: start Ray manually and call "
            "ray.init() before engine.run."
        )
