"""The class `Workers`."""

import copy
import dataclasses
import functools
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import jax
import numpy as np
from jax.sharding import AxisType, Mesh, PartitionSpec, Sharding

from decentral_jax._core.checks import check_arrays, check_axis_name, check_leading_axes
from decentral_jax._core.nnx import tie_in_modules
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.wording import counted, replacement
from decentral_jax._exchange.axis import AxisName
from decentral_jax._exchange.inner import Specs, check_inner
from decentral_jax.processes._agreement import check_initialized
from decentral_jax.topology import AnyTopology, check_topology
from decentral_jax.workers._arguments import Arguments, count_call, reads_nothing
from decentral_jax.workers._copies import (
    copies_of,
    first_worker,
    gathered,
    parts_of,
    report_copies,
)
from decentral_jax.workers._layout import (
    Layout,
    axes_of,
    sizes_of,
    with_auto_axes,
)
from decentral_jax.workers._one_model import one_model
from decentral_jax.workers._placement import device_groups
from decentral_jax.workers._spmd import P, R, Spmd

logger = logging.getLogger(__name__)

AUTO_COPY = (
    "the workers get a copy of the mesh with Auto axes, so that out_sharding fails in "
    "the step, and its results do not fit jax.set_mesh(mesh): pass explicit=True to "
    "keep the mesh, or explicit=False and call jax.set_mesh(workers.mesh)"
)
# Options of XLA by platform. On TPU, at most five permutes are under way by default,
# and a sixth one waits for them.
OPTIONS = {"tpu": {"xla_max_concurrent_async_collective_permutes": 64}}


class Workers:
    """A group of workers, placed on devices.

    - With at least as many devices as workers, each device runs one worker.
    - With fewer devices, each device runs the same number of workers (folding).
    - On one device, several workers run in one `jax.vmap`.
    - With `inner`, a worker is a block of devices, over which its arrays are split.

    Args:
      shape: Number of workers, by default one per device; or a mapping from the names
        of nested worker axes to their sizes, the outermost axis first, such as
        `{"hub": 4, "worker": 2}`. Outer axes are split over devices first. Or a
        `jax.sharding.Mesh` with the worker axis among its axes; all others are inner.
      devices: Devices to use. If None, uses all of `jax.devices()`.
      axis_name: Name of the worker axis, if `shape` is a number or a mesh. Of a mesh,
        also a tuple of names, the outermost axis first.
      topology: Topology over which the workers will gossip. On TPU, it decides which
        worker is on which device, so that messages pass few links between chips. If
        None, and on other platforms, workers follow the order of `devices`.
      inner: Mapping from the names of further mesh axes to their sizes, such as
        `{"fsdp": 2}`: the devices of each worker. XLA splits the worker's computation
        over them, as the shardings of its arrays demand. The worker's function does not
        see these axes. Wrap the algorithm in `dj.sharded`.
      explicit: True for a step that is written for Explicit axes, with `out_sharding`.
        A mesh is then used as it is, and results lie on it; without one, all axes of
        `mesh` are Explicit. With False or None, all axes become Auto. None warns if
        that changes the mesh of `jax.set_mesh`.

    Attributes:
      axis_name: Name of the worker axis, to pass to transformations. A tuple of names
        if `shape` is a mapping.
      num_workers: Number of workers.
      num_devices: Number of devices in use.
      sizes: Mapping from the names of the worker axes to their sizes.
      inner: Mapping from the names of the inner axes to their sizes.
      mesh: Mesh of the worker axes and the inner axes, such as for `jax.set_mesh` when
        a model with sharding annotations is created.
      sharding: Sharding of arrays with leading worker axes. Each worker's part is on
        the worker's device.
      replicated: Sharding of arrays that every device holds in full.

    Raises:
      ValueError: If the workers cannot be divided evenly over the devices, there are
        more processes than workers, or another process has different workers.
      RuntimeError: If a launcher has started several processes, `devices` is None, and
        this process has not called `dj.initialize`.
      TimeoutError: If another process does not create its workers in time.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp
      >>> workers = dj.Workers(4)
      >>> step = workers.spmd(lambda x: dj.mix(x, dj.topology.complete(4)))
      >>> workers.gather(step(workers.shard(jnp.array([4.0, 0.0, 0.0, 0.0]))))
      array([1., 1., 1., 1.], dtype=float32)
    """

    def __init__(
        self,
        shape: int | Mapping[str, int] | Mesh | None = None,
        devices: Sequence[Any] | None = None,
        axis_name: AxisName = "workers",
        *,
        topology: AnyTopology | None = None,
        inner: Mapping[str, int] | None = None,
        explicit: bool | None = None,
    ):
        _check_flag_or_none("explicit", explicit)
        if isinstance(shape, Mesh):
            if any(x is not None for x in (devices, topology, inner)):
                raise ValueError(
                    "devices, topology, and inner have no effect if shape is a mesh, "
                    "which has its devices and axes: leave them out."
                )
            sizes, inner = axes_of(shape, axis_name)
            devices = list(shape.devices.flat)
        else:
            if devices is None:
                check_initialized()
            if shape is None:
                available = jax.devices() if devices is None else devices
                shape = max(len(available) // math.prod((inner or {}).values()), 1)
            sizes = sizes_of(shape, axis_name)
        names = tuple(sizes)
        check_axis_name(names)
        self.sizes = sizes
        self.inner = check_inner(inner, names)
        self.axis_name: AxisName = names if isinstance(shape, Mapping) else axis_name
        self.shape = tuple(sizes.values())
        self.num_workers = math.prod(self.shape)
        if topology is not None:
            check_topology(topology, doubly_stochastic=False)
            if topology.num_workers != self.num_workers:
                raise ValueError(
                    f"topology must have as many workers as shape={shape}, got "
                    f"{topology!r}: build it for {counted(self.num_workers, 'worker')},"
                    " or leave it out."
                )
        groups = device_groups(sizes, self.inner, devices, topology)
        self.num_devices = groups.size
        if isinstance(shape, Mesh):
            spec = PartitionSpec(*names)
            mesh = shape if explicit else with_auto_axes(shape)
            is_set = shape.abstract_mesh == jax.sharding.get_abstract_mesh()
            if explicit is None and is_set and mesh != shape:
                logger.warning(AUTO_COPY)
            self._place(Layout(sizes, self.inner, mesh, spec, {}))
        else:
            kind = AxisType.Explicit if explicit else AxisType.Auto
            self._place(Layout.of(sizes, self.inner, groups, shape, kind))
        self._once = functools.lru_cache(32)(Spmd)

    def _place(self, layout: Layout) -> None:
        self._layout = layout
        self.mesh = layout.mesh
        self.sharding = layout.sharding
        self.replicated = layout.replicated

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            message = f"'Workers' object has no attribute {name!r}{replacement(name)}"
            raise AttributeError(message, name=name, obj=self)

    def __repr__(self) -> str:
        return f"Workers({self.num_workers} on {counted(self.num_devices, 'device')})"

    def replicate(self, tree: PyTree, *, specs: Specs = None) -> PyTree:
        """Gives every worker a copy of one worker's tree.

        Args:
          tree: A pytree of arrays, such as a Flax `TrainState`.
          specs: How to split the arrays over each worker's devices, with `inner` axes:
            a `jax.sharding.PartitionSpec`, without worker axes, per array or subtree;
            or a function from an array to its spec. With None, arrays stay as they are
            split over axes of these names and sizes.

        Returns:
          The same tree with leading worker axes, on the workers' devices. All workers
          draw the same random numbers from a key in it: use
          `jax.random.fold_in(key, dj.worker_index())` in the step.

        Raises:
          ValueError: If an nnx module holds one variable in two places, or two
            modules share one. A whole module that occurs twice becomes two copies.
        """
        check_arrays("tree", tree)
        if tie := tie_in_modules(tree):
            raise ValueError(f"{tie}.")
        if self.num_workers > 1:
            report_copies(tree)
        return copies_of(tree, self._layout, specs)

    def sharding_of(self, x: Any) -> Sharding:
        """Returns how an array of all workers is, or would be, placed on devices.

        If `x` is on these workers' devices, and they have inner axes, the sharding says
        how its parts are split.
        """
        placed = isinstance(x, jax.Array) and (
            x.sharding.device_set == self.sharding.device_set
        )
        return x.sharding if self.inner and placed else self.sharding

    @property
    def compiler_options(self) -> dict[str, Any]:
        """Options of XLA with which `spmd` compiles on these devices by default.

        On TPU, nothing else runs during an all-reduce, even in JAX's `program_order`.
        With the following options, most of it runs beside the backward pass, which
        takes more memory. Pass them to `spmd` as `compiler_options`::

            workers.compiler_options | {
                "xla_jf_crs_combiner_threshold_in_bytes": 2**21,
                "xla_enable_async_all_reduce": True,
                "xla_tpu_enable_async_collective_fusion_fuse_all_reduce": True,
                "xla_tpu_enable_async_collective_fusion_fuse_kloop_fusions": True,
            }
        """
        return dict(OPTIONS.get(self.mesh.devices.flat[0].platform, {}))

    @property
    def local(self) -> np.ndarray:
        """Numbers of the workers in this process; all workers in a single process."""
        numbers = np.arange(self.num_workers).reshape(self.shape)
        found = self.sharding.addressable_devices_indices_map(self.shape).values()
        parts = [part for part in found if part is not None]
        # The smallest block of the worker axes that holds the parts of all devices.
        block = tuple(
            slice(
                min(part[axis].start or 0 for part in parts),
                max(part[axis].stop or size for part in parts),
            )
            for axis, size in enumerate(self.shape)
        )
        own = {number for part in parts for number in numbers[part].flat}
        if own != set(numbers[block].flat):
            raise ValueError(
                f"the workers of this process, {sorted(map(int, own))}, must be one "
                f"block of the worker axes {self.sizes}: pass the devices, or a mesh, "
                "in another order."
            )
        return numbers[block]

    def shard(
        self, tree: PyTree, local: bool = False, *, specs: Specs = None
    ) -> PyTree:
        """Puts each worker's part of a tree on the worker's device.

        Args:
          tree: A pytree of arrays with leading worker axes (one per named axis), such
            as a batch of shape `[8, per_worker_batch, ...]`.
          local: Whether each process passes only the data of its own workers,
            `Workers.local`, instead of the data of all workers.
          specs: As in `replicate`, such as `PartitionSpec("fsdp")` for a batch whose
            examples are divided among the devices of each worker.

        Returns:
          The same tree on the workers' devices.
        """
        shape = self.local.shape if local else self.shape
        check_leading_axes("tree", tree, shape)
        return parts_of(tree, self._layout, specs, shape if local else None)

    def gather(self, tree: PyTree) -> PyTree:
        """Returns the values of all workers as NumPy arrays, in every process.

        Args:
          tree: A pytree with leading worker axes, as `spmd` functions return it. Typed
            PRNG keys are returned as their `jax.random.key_data`.

        Raises:
          ValueError: If another process gathers a different tree or runs something
            else.
          TimeoutError: If another process does not reach this call in time.
        """
        return gathered(tree)

    def model(
        self, opt_state: Any, params: Any = None, *, split: bool | None = None
    ) -> Any:
        """Returns one ordinary model, without worker axes: the one to evaluate.

        The program's own functions for evaluation, sampling, and files accept it. Its
        parameters are those of `dj.eval_params`. Other floating-point arrays, such as
        batch statistics and what a second optimizer trains, are averaged; frozen ones
        keep their bits. Integers and PRNG keys are the first worker's.

        Args:
          opt_state: The optimizer's state; or an `nnx.Optimizer`; or a whole
            `TrainState` of Flax, or a named tuple with `params` and `opt_state`.
          params: The parameters of all workers; or the nnx model that the
            `nnx.Optimizer` updates. A `TrainState` holds its own.
          split: With True, the model is on `mesh`, and stays split over the inner axes.
            With False, it is whole, on the first device of each process. None means
            True with Explicit axes, and with inner axes in a single process.

        Returns:
          An object like `params`, or a `TrainState` without the optimizer's state.
        """
        _check_flag_or_none("split", split)
        if split is None:
            is_local = self.sharding.is_fully_addressable
            split = self._layout.is_explicit or (bool(self.inner) and is_local)
        step = self.spmd(one_model, static_argnames="axis_name")
        one = step(opt_state, params, axis_name=self.axis_name)
        return first_worker(one, self._layout, split)

    def spmd(
        self,
        fn: Callable[P, R],
        donate_argnums: int | Sequence[int] = (),
        *,
        in_place: bool | None = None,
        batch_argnames: str | Sequence[str] = (),
        shared_argnames: str | Sequence[str] = (),
        static_argnames: str | Sequence[str] = (),
        specialize: bool = False,
        compiler_options: Mapping[str, Any] | None = None,
    ) -> Spmd[P, R]:
        """Compiles a function of one worker to run on all workers.

        Where a worker communicates, its control flow must not depend on its own data.
        If one worker enters a branch with a collective and another worker does not,
        they wait for each other forever. Such a branch is an error in every layout when
        the function is first traced. A step counter that only some workers advance is
        an error, too.

        Args:
          fn: Function that takes and returns one worker's pytrees. It communicates with
            other workers through collectives over `axis_name`.
          donate_argnums: Positions of arguments to donate: their memory may be reused
            for the results. Use it for the training state.
          in_place: What becomes of the changes that `fn` makes to Flax nnx objects
            among its arguments. With True, every change stays, as with `nnx.jit`, and
            an argument that `fn` returns is the caller's own object. With False, `fn`
            changes only its own copies, as an evaluation may. With None, new values
            stay if `fn` updates an optimizer, and does not return both it and the
            model. Otherwise, only metrics stay, and the random streams of a training
            step. A warning then names each change that is neither kept nor returned. A
            call takes least time if each object is an argument of its own, not part of
            a tuple.
          batch_argnames: Names of parameters of `fn` that receive a part of a batch.
            The caller passes the examples of all workers, `[examples, ...]`, and each
            worker gets equally many, in order. In several processes, pass arrays that
            span them, as `jax.make_array_from_process_local_data` returns.
          shared_argnames: Names of parameters of `fn` that all workers share, such as
            frozen weights, a PRNG key, or a step number. They have no worker axes and
            are held once per device. A call may pass them by position or by name, and
            in several processes they must be equal in all of them. Place a large one
            beforehand: `jax.device_put(x, workers.replicated)`.
          static_argnames: Names of parameters of `fn` that are not arrays, such as a
            string or `train=True`. They must be hashable; `fn` is compiled once per
            value.
          specialize: Whether to compile one program per choice of the branches that
            step counters determine, such as one per round of a schedule, or one with
            and one without an exchange. Inside a conditional, an exchange does not
            overlap with computation, and its results take extra memory. The first call
            with each choice compiles; beyond 32 choices, the program with all
            conditionals runs, as without this option. The host waits for the devices
            only to read counters that it has not seen, such as those of a restored
            state. Branches that depend on data or that workers choose differently stay
            conditionals.
          compiler_options: Options of XLA, as `jax.jit` accepts them. None means this
            library's choice for the platform, `Workers.compiler_options`; they do not
            apply inside another `jax.jit`.

        Returns:
          A jitted function of trees with leading worker axes, except for shared and
          static arguments. It accepts positional and keyword arguments. As with
          `jax.jit`, what `fn` reads besides its arguments, such as `tx`, is constant in
          the compiled program. Each call of `spmd` compiles anew, with the present
          values: in a loop, call the result, not `spmd`. Functions of this library,
          such as `dj.eval_params`, are compiled once. With `inner` axes, a result with
          the structure and shapes of an argument, such as the training state, is split
          like this argument.

        Raises:
          ValueError: The returned function raises it if a branch with a collective, or
            a step counter, depends on one worker's own data; if the examples of a batch
            cannot be divided evenly; or if another process would run a different
            program. With `in_place=True`, also if the arguments hold one nnx variable
            in two places, or if workers change a shared argument differently.
          TimeoutError: The returned function raises it if another process does not
            reach this program in time.

        Example:
          >>> import decentral_jax as dj, jax.numpy as jnp
          >>> workers = dj.Workers(4)
          >>> def scaled_sum(x, scale, mean):
          ...     return scale * (dj.average(x) if mean else 4 * dj.average(x))
          >>> step = workers.spmd(
          ...     scaled_sum, shared_argnames="scale", static_argnames="mean")
          >>> workers.gather(step(jnp.arange(4.0), 10.0, mean=False))
          array([60., 60., 60., 60.], dtype=float32)
        """
        if not callable(fn):
            raise TypeError(f"fn must be a function of one worker's trees, got {fn!r}.")
        if not (in_place is None or isinstance(in_place, bool)):
            raise TypeError(
                f"in_place must be True, False, or None, got {in_place!r}: pass True "
                "to keep all changes of nnx arguments."
            )
        arguments = Arguments.of(
            fn,
            self._layout,
            shared_argnames=shared_argnames,
            static_argnames=static_argnames,
            batch_argnames=batch_argnames,
        )
        if isinstance(donate_argnums, int):
            donate_argnums = (donate_argnums,)
        if compiler_options is None:
            compiler_options = self.compiler_options
        options = tuple(sorted(compiler_options.items()))
        setting = arguments, tuple(donate_argnums), in_place, specialize, options
        if reads_nothing(fn):
            return self._once(*setting)
        count_call(fn)
        return Spmd(*setting)


def with_auto_mesh(workers: Workers) -> Workers:
    """Returns the same workers, on a mesh whose axes are all Auto."""
    if not workers._layout.is_explicit:
        return workers
    twin = copy.copy(workers)
    twin._place(dataclasses.replace(workers._layout, mesh=with_auto_axes(workers.mesh)))
    return twin


def _check_flag_or_none(name: str, value: object) -> None:
    if not (value is None or isinstance(value, bool)):
        raise TypeError(
            f"{name} must be True, False, or None, got {value!r}: pass one of these."
        )


def check_workers(value: object) -> Workers:
    """Checks that an argument `workers` is a `Workers`, and returns it."""
    if not isinstance(value, Workers):
        raise TypeError(
            f"workers must be a dj.Workers, got {value!r} of type "
            f"{type(value).__name__}: pass, for example, dj.Workers(8)."
        )
    return value
