"""The class `Workers`."""

import copy
import dataclasses
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import AbstractMesh, AxisType, Mesh, PartitionSpec, Sharding

from decentral_jax._collectives.axis import AxisName
from decentral_jax._collectives.inner import Specs, check_inner
from decentral_jax._core.checks import check_axis_name, check_leading_axes
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.ties import tied_like
from decentral_jax._core.wording import counted
from decentral_jax._processes._agreement import join_launched_job
from decentral_jax._workers._alone import check_not_alone
from decentral_jax._workers._arguments import Arguments, reads_nothing, static_names
from decentral_jax._workers._compiler_options import for_every_step
from decentral_jax._workers._copies import (
    check_copyable,
    check_not_joint,
    copies_of,
    first_worker,
    gathered,
    parts_of,
)
from decentral_jax._workers._layout import Layout, axes_of, sizes_of, with_auto_axes
from decentral_jax._workers._one_model import one_model, trained_part
from decentral_jax._workers._placement import device_groups
from decentral_jax._workers._spmd import P, R, Spmd
from decentral_jax._workers._streams import own_keys, positions_of_streams
from decentral_jax._workers._twins import remember_copies
from decentral_jax.topology import AnyTopology, check_topology


class Workers:
    """A group of workers, and the devices on which they run.

    The arrays of all workers are stacked along a leading axis, the *worker axis*. Each
    worker gets its own device if there are enough. Otherwise, the number of workers
    must be a multiple of the number of devices, and each device runs equally many.
    :doc:`/steps` shows how to train with workers, and has the rules for placing them.

    Args:
      shape: The number of workers, or their arrangement. The default, None, gives one
        worker per device, or, with `inner`, one per block of devices. A mapping such as
        `{"hub": 4, "worker": 2}` makes four groups of two workers, and arrays then have
        two leading worker axes. In a `jax.sharding.Mesh`, `axis_name` names the worker
        axes, and all other axes are inner axes. With a mesh, leave out `devices`,
        `topology`, and `inner`.
      devices: The devices that the workers may use. The default is `jax.devices()`.
      axis_name: Name of the worker axis, if `shape` is a number or a mesh. With a mesh,
        it can also be a tuple of names, whose order is the order of the arrays' leading
        axes.
      topology: A graph from `dj.topology`, used only on TPU, to place neighbors on
        nearby chips. You must still pass the graph to your algorithm.
      inner: The *inner axes*, which give each worker several devices: a mapping from
        the names of mesh axes to their sizes, such as `{"fsdp": 2}`. See
        :doc:`/large_models`.
      explicit: Pass True if your step uses JAX's explicit sharding, such as
        `out_sharding`. A mesh that you pass then keeps its axis types, and a new mesh
        has only Explicit axes. With False or None, `workers.mesh` has only Auto axes,
        and may be a copy of your mesh. Pass `workers.mesh` to `jax.set_mesh`.

    Attributes:
      axis_name: Name of the worker axis, to pass to algorithms and transformations. It
        is a tuple of names if you passed a mapping as `shape`, or a tuple as
        `axis_name`.
      num_workers: Number of workers.
      num_devices: Number of devices in use.
      sizes: Mapping from the names of the worker axes to their sizes.
      inner: Mapping from the names of the inner axes to their sizes.
      mesh: Mesh of the devices in use. Pass it to `jax.set_mesh` while you create a
        model with sharding annotations.
      sharding: Sharding for arrays with leading worker axes. It puts each worker's
        slice of an array on that worker's device. If a worker has several devices, each
        of them holds a full copy of the slice.
      replicated: Sharding for arrays that every device holds in full.

    Raises:
      ValueError: If workers must share devices, and cannot be divided evenly among
        them.
      ValueError: If a process of the job would get no worker, or if the axes or
        `repr(topology)` differ between the processes. This check, and the two below,
        are skipped if you pass `devices` or a mesh.
      RuntimeError: If a launcher, such as `srun`, `mpirun`, or ours, has started
        several processes, and JAX has computed before they are connected. If it has
        not, the workers call `dj.initialize` for you.
      TimeoutError: If another process does not create its workers within the timeout of
        `dj.initialize`.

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
                join_launched_job()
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

    def __repr__(self) -> str:
        return f"Workers({self.num_workers} on {counted(self.num_devices, 'device')})"

    def replicate(
        self, tree: PyTree, *, specs: Specs = None, equal_keys: bool = False
    ) -> PyTree:
        """Gives every worker a copy of a tree, with its own random numbers.

        Each worker gets its own version of every PRNG key, such as that of a dropout
        layer. Keys in an optimizer's state stay equal. What Flax nnx modules of the
        tree share, such as a layer or tied weights, stays shared within each worker.

        With several processes, all must call this method, and all workers get the
        values of process 0. To start workers apart, use `Workers.shard`.

        Args:
          tree: A pytree of arrays without worker axes, such as a Flax `TrainState`.
          specs: How to split each array over the inner axes of a worker. Pass one
            `jax.sharding.PartitionSpec` per array or subtree, or a function that takes
            an array and returns its spec. The specs leave out the worker axes. By
            default, an array that is already split over the inner axes keeps this
            split. An array that is not split is copied in full to each of the worker's
            devices.
          equal_keys: Pass True to copy all PRNG keys unchanged, so that the workers
            draw the same numbers. :doc:`/steps` says what counts as a key.

        Returns:
          The same tree with leading worker axes, on the workers' devices.

        Raises:
          ValueError: If the tree holds one worker's used state of an algorithm whose
            states belong together, such as `dj.dsgt`; or if another process passes
            arrays of different shapes or dtypes.
          ValueError: If the tree does not show whether an array of uint32 holds raw
            PRNG keys, or whether a key is the optimizer's.
          ValueError: If an array is split over other axes than the inner ones, and you
            pass no `specs`.
        """
        check_copyable(tree)
        if not isinstance(equal_keys, bool):
            raise TypeError(
                f"equal_keys must be True or False, got {equal_keys!r}: pass one of "
                "these."
            )
        streams = []
        if self.num_workers > 1:
            check_not_joint(tree)
            streams = [] if equal_keys else positions_of_streams(tree)
        copies, structure = jax.tree.flatten(copies_of(tree, self._layout, specs))
        if streams:
            fold = self.spmd(own_keys, static_argnames="axis_name")
            keys = fold([copies[i] for i in streams], axis_name=self.axis_name)
            for i, key in zip(streams, keys, strict=True):
                copies[i] = key
        replicated = tied_like(structure.unflatten(copies), tree)
        remember_copies(replicated, tree)
        return replicated

    def sharding_of(self, x: Any) -> Sharding:
        """Returns the sharding that an array `x` with leading worker axes should have.

        The result is usually `Workers.sharding`. However, if each worker has several
        devices, and `x` is already on the workers' devices, the result is `x.sharding`.
        Unlike `Workers.sharding`, `x.sharding` may split one worker's part of the array
        over that worker's devices. `x` may also be a `jax.ShapeDtypeStruct`.
        """
        sharding = getattr(x, "sharding", None)
        if not self.inner or sharding is None:
            return self.sharding
        if isinstance(getattr(sharding, "mesh", None), AbstractMesh):
            return self._layout.shardings(x, None, len(self.shape), *self._layout.spec)
        is_placed = sharding.device_set == self.sharding.device_set
        return sharding if is_placed else self.sharding

    @property
    def compiler_options(self) -> dict[str, Any]:
        """A dictionary of the XLA options that `Workers.spmd` uses by default.

        On GPUs and TPUs, they let many messages travel beside the gradient. On GPUs,
        they also keep all collectives on one stream. Those that this version of XLA
        lacks are left out. There are none for CPUs. See :doc:`/large_models`.
        """
        return for_every_step(self.mesh, bool(self.inner))

    @property
    def local(self) -> np.ndarray:
        """An array with the indices of the workers that run in this process.

        In a job with a single process, the array holds the indices of all workers, such
        as `[0, 1, 2, 3]` for `Workers(4)`. The array has one dimension per worker axis,
        so `Workers({"hub": 2, "worker": 2})` gives `[[0, 1], [2, 3]]`.
        """
        return self._layout.local.copy()

    def shard(
        self, tree: PyTree, local: bool = False, *, specs: Specs = None
    ) -> PyTree:
        """Puts each worker's part of the given arrays on that worker's devices.

        Args:
          tree: A pytree of arrays whose leading axes index the workers. For eight
            workers, a batch has the shape `[8, per_worker_batch, ...]`.
          local: With False, each process passes the data of all workers. With True,
            each process passes only the data of its own workers, which `Workers.local`
            lists.
          specs: How to split each array over a worker's devices, as in `replicate`. For
            example, with `Workers(inner={"fsdp": 2})`, the spec `PartitionSpec("fsdp")`
            divides the examples of each worker's batch among that worker's devices.

        Returns:
          The tree with the data of all workers, on the workers' devices.
        """
        shape = self.local.shape if local else self.shape
        check_copyable(tree)
        check_leading_axes("tree", tree, shape)
        parts = parts_of(tree, self._layout, specs, shape if local else None)
        return tied_like(parts, tree)

    def gather(self, tree: PyTree) -> PyTree:
        """Collects all workers' parts of a tree, and returns them as NumPy arrays.

        If the workers span several processes, all processes must call this method, and
        each one gets the values of all workers.

        Args:
          tree: A pytree with leading worker axes, such as the result of a step that
            `spmd` has compiled. Typed PRNG keys in it are converted with
            `jax.random.key_data`.

        Raises:
          ValueError: If another process gathers arrays of different shapes or dtypes.
          TimeoutError: If another process does not reach this call within the timeout
            of `dj.initialize`. When this timeout expires, the whole job may end before
            you can catch the error.
        """
        return tied_like(gathered(tree), tree)

    def model(
        self, opt_state: Any, params: Any = None, *, split: bool | None = None
    ) -> Any:
        """Returns the model to evaluate, as one ordinary model without worker axes.

        For most algorithms, it is the mean of the workers' parameters; see
        `dj.eval_params`. Use it for your own evaluation, sampling, or export.

        An nnx model or a train state may also hold arrays that the optimizer does not
        train, such as batch statistics. These arrays are averaged over the workers if
        they have a floating-point dtype. Integers and PRNG keys come from the first
        worker.

        Args:
          opt_state: The optimizer state of all workers, or an `nnx.Optimizer`. You can
            also pass a whole train state: a Flax `TrainState`, or a named tuple with
            the fields `params` and `opt_state`.
          params: The parameters of all workers, or the nnx model that the
            `nnx.Optimizer` updates. Leave it out if you pass a train state.
          split: With False, each process gets the whole model on one of its devices.
            With True, every device of `Workers.mesh` gets a full copy, or only its
            shard if the workers split their models. The default is True if the mesh has
            Explicit axes, or if the workers have inner axes and all run in this
            process.

        Returns:
          One model, with the type and structure of `params`, but without the worker
          axes. If you passed a train state, the result is a train state whose
          `opt_state` is None.

        Raises:
          ValueError: If a plain optimizer has trained the workers' models, and nothing
            has ever averaged them. For their mean, pass `()` as `opt_state`.
        """
        _check_flag_or_none("split", split)
        if split is None:
            is_local = self.sharding.is_fully_addressable
            split = self._layout.is_explicit or (bool(self.inner) and is_local)
        # `one_model` writes the mean into its copy of an nnx model.
        step = self.spmd(one_model, in_place=False, static_argnames="axis_name")
        one = step(opt_state, params, axis_name=self.axis_name)
        check_not_alone(*trained_part(opt_state, params), self._layout)
        return tied_like(first_worker(one, self._layout, split), one)

    def spmd(
        self,
        fn: Callable[P, R],
        donate_argnums: int | Sequence[int] = (),
        *,
        donate_argnames: str | Sequence[str] = (),
        in_place: bool = True,
        batch_argnames: str | Sequence[str] = (),
        shared_argnames: str | Sequence[str] = (),
        static_argnames: str | Sequence[str] = (),
        static_argnums: int | Sequence[int] = (),
        specialize: bool = False,
        compiler_options: Mapping[str, Any] | None = None,
    ) -> Spmd[P, R]:
        """Takes a function for one worker, and compiles it so that all workers run it.

        Use it in place of `jax.jit` or `nnx.jit`, once, before the loop: each call
        returns a new function, which is compiled again.

        All workers must communicate in the same steps, so a worker's own data must not
        decide whether it does. The first call checks this rule. Integer and Boolean
        scalars among the arguments may decide, so keep them equal.
        :doc:`/steps` has the details of this check, of `in_place` and
        `specialize`, and of the results' shardings.

        Args:
          fn: A function that takes and returns one worker's pytrees. It communicates
            with other workers through functions such as `dj.average`, or through the
            `update` of an algorithm.
          donate_argnums: Positions of arguments whose memory may be reused for the
            results, as in `jax.jit`. List the arguments that hold the training state.
          donate_argnames: The same, by the names of parameters of `fn`.
          in_place: Whether the changes that `fn` makes to Flax nnx arguments reach your
            objects, as under `nnx.jit`. Pass False to discard them, as for an
            evaluation that overwrites its copy of the model.
          batch_argnames: Names of parameters of `fn` for which you pass one batch to be
            divided among the workers. Its shape is `[examples, ...]`, without worker
            axes. The batch is cut into equal, consecutive parts, and each worker's `fn`
            receives one part. If the workers span several processes, pass the same
            NumPy arrays in each, or global arrays, such as those from
            `jax.make_array_from_process_local_data`.
          shared_argnames: Names of parameters of `fn` whose values all workers share,
            such as frozen weights, a PRNG key, or a step number. These values have no
            worker axes, and workers on the same device use the same copy. If the
            workers span several processes, all processes must pass equal values. To
            avoid copying a large shared argument in every call, put it on the devices
            once, before the loop: `jax.device_put(x, workers.replicated)`. From the
            random streams of nnx, each worker still draws its own numbers.
          static_argnames: Names of parameters of `fn` whose values are not arrays, such
            as a string or `train=True`. The values must be hashable, and `fn` is
            compiled again for each new value.
          static_argnums: The same, by the positions of parameters of `fn`.
          specialize: Whether to compile a separate program for each kind of step, such
            as one for steps that communicate and one for steps that do not, up to 32
            programs. Without the conditional between them, XLA can overlap messages
            with the rest of the step, and may need less memory. The option has no
            effect if you call the returned function inside another `jax.jit`.
          compiler_options: XLA options, as in `jax.jit`. The default is
            `Workers.compiler_options`. The options have no effect if you call the
            returned function under a transformation, such as `jax.jit` or `jax.grad`.

        Returns:
          A jitted function that accepts positional and keyword arguments. Its arguments
          and results have leading worker axes, except for the arguments in
          `batch_argnames`, `shared_argnames`, and `static_argnames`. In several
          processes, a NumPy array may instead have only the rows of `Workers.local`, as
          the batches of `dj.data.Loader` do.

        Raises:
          ValueError: From the returned function, if a worker's own data decides whether
            it communicates, if a batch cannot be divided evenly among the workers, or
            if `fn` compiles to different programs in different processes.
          ValueError: If there are two or more workers, and `fn` uses a worker's own
            data to change an nnx object in `shared_argnames`. That object could then
            differ between the workers.
          TimeoutError: If the returned function is about to compile a program, and
            another process does not reach the same call within the timeout of
            `dj.initialize`. If a process misses this timeout in a call that needs no
            compilation, the whole job ends, without an exception that you could catch.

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
        if not isinstance(in_place, bool):
            raise TypeError(
                f"in_place must be True or False, got {in_place!r}: leave it out to "
                "keep all changes of nnx arguments."
            )
        arguments = Arguments.of(
            fn,
            self._layout,
            shared_argnames=shared_argnames,
            static_argnames=static_names(fn, static_argnums, static_argnames),
            batch_argnames=batch_argnames,
        )
        donated = arguments.donated(donate_argnums, donate_argnames)
        if compiler_options is None:
            compiler_options = self.compiler_options
        options = tuple(sorted(compiler_options.items()))
        setting = arguments, donated, in_place, specialize, options
        # A top-level function of this library, such as `dj.eval_params`, reuses its
        # compiled program.
        if reads_nothing(fn):
            return self._once(*setting)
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
