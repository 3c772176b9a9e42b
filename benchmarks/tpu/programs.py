"""Training steps compiled for TPUs that this machine does not have.

Requires the package libtpu, the extra `tpu`.
"""

import importlib.metadata
import itertools
import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.experimental import topologies
from jax.sharding import NamedSharding, PartitionSpec, Sharding

import decentral_jax as dj
from benchmarks.tpu.language_model import CONTEXT
from benchmarks.tpu.schedule import CHIPS, Chip, Schedule, Times
from decentral_jax._core.numbers import PyTree
from decentral_jax._exchange.inner import resolve
from decentral_jax.workers._placement import Network
from experiments.errors import UsageError
from experiments.support.training import LossFn, train_step_with_loss

# libtpu otherwise looks for a TPU, and allows only one process at a time.
ENVIRONMENT = {
    "ALLOW_MULTIPLE_LIBTPU_LOAD": "1",
    "TPU_ACCELERATOR_TYPE": "v5litepod-8",
    "TPU_SKIP_MDS_QUERY": "1",
    "TPU_WORKER_HOSTNAMES": "localhost",
    "TPU_WORKER_ID": "0",
}

# XLA's option for the share of the chip's memory, in percent, up to which it runs
# transfers beside computation. Beyond it, XLA chooses the order that needs less memory.
MEMORY_LIMIT = "xla_tpu_scheduler_percent_shared_memory_limit"


class Program(NamedTuple):
    """A compiled training step.

    Attributes:
      times: Simulated times and bytes.
      scratch: Bytes of memory per chip beyond the arguments, which the results reuse.
      memory: Bytes of memory per chip, including the arguments.
      seconds: Seconds to compile.
      size: Bytes of the program itself.
    """

    times: Times
    scratch: int
    memory: int
    seconds: float
    size: int


def devices(name: str, num_slices: int = 1) -> Sequence[Any]:
    """Returns descriptions of the devices of TPU slices, such as "v5e:2x4"."""
    os.environ.update(ENVIRONMENT)
    try:
        topology = topologies.get_topology_desc(
            platform="tpu", topology_name=name, num_slices=num_slices
        )
    except (ImportError, RuntimeError) as error:
        raise UsageError(
            f"cannot describe {name}: install libtpu, the extra tpu ({error})"
        ) from error
    return topology.devices


def libtpu_version() -> str:
    """Returns a sentence that names the compiler whose estimates a table shows."""
    return f"Compiled by libtpu {importlib.metadata.version('libtpu')}."


def training_call(
    tx: optax.GradientTransformation, loss: LossFn, scan: int
) -> Callable[..., Any]:
    """Returns what one call runs on a worker: a step, or a loop over `scan` batches."""
    step = train_step_with_loss(tx, loss)

    def call(params, state, batches):
        if scan == 1:
            (params, state), value = step((params, state), batches)
            return params, state, value
        (params, state), values = jax.lax.scan(step, (params, state), batches)
        return params, state, values.mean()

    return call


def programs(
    tx: optax.GradientTransformation,
    params: PyTree,
    loss: LossFn,
    workers: dj.Workers,
    batch: int,
    scratch: int | None = None,
    scan: int = 1,
    specs: PyTree = None,
    specialize: bool = True,
) -> Iterator[Program]:
    """Compiles the training step for each step of one period.

    Steps that run the same program share it. With `scan`, one call runs several steps,
    and the programs are those of the calls.

    Args:
      tx: The algorithm. If workers have several chips, it runs in `dj.sharded`.
      params: Shapes of one worker's parameters.
      loss: Function of parameters and tokens.
      workers: Workers on the devices to compile for.
      batch: Number of sequences per worker.
      scratch: Bytes of memory beyond the arguments that XLA may use to run transfers
        beside computation. None means all memory that the chip has.
      scan: Number of steps that one call runs in a `jax.lax.scan`.
      specs: How parameters are split over the chips of a worker, as in `dj.sharded`.
      specialize: Whether steps that exchange differently are programs of their own, as
        in `dj.Workers.spmd`.

    Yields:
      The program of each step, or of each call.
    """
    scan_shape = () if scan == 1 else (scan,)
    tokens = jax.ShapeDtypeStruct((*scan_shape, batch, CONTEXT), jnp.int32)
    sharded_tx = dj.sharded(tx, specs) if workers.inner else tx
    all_params = stacked(params, workers, specs)
    batches = stacked(tokens, workers, PartitionSpec(*[None] * len(scan_shape), "fsdp"))
    initial = initial_state(sharded_tx, all_params, workers)
    compiler_options = workers.compiler_options
    if scratch is not None:
        allowed = per_chip((all_params, initial, batches)) + scratch
        share = allowed / chip_of(workers).capacity
        compiler_options[MEMORY_LIMIT] = math.ceil(100 * share)
    step = workers.spmd(
        training_call(sharded_tx, loss, scan),
        (0, 1),
        specialize=specialize,
        compiler_options=compiler_options,
    )
    compiled: dict[str, Program] = {}
    costs = dj.communication_costs(tx, params, axis_sizes=workers.sizes)
    before_each = states(tx, params, initial, workers, math.lcm(len(costs), scan))
    for state in itertools.islice(before_each, 0, None, scan):
        lowered = step.lower(all_params, state, batches)
        text = lowered.as_text()
        if text not in compiled:
            compiled[text] = simulated(lowered, workers)
        yield compiled[text]


def simulated(lowered: jax.stages.Lowered, workers: dj.Workers) -> Program:
    """Compiles a program and simulates its schedule."""
    start = time.perf_counter()
    compiled = lowered.compile()
    seconds = time.perf_counter() - start
    network = Network.of(list(workers.mesh.devices.flat))
    assert network is not None
    text = compiled.as_text()
    memory = compiled.memory_analysis()
    assert text is not None
    assert memory is not None
    per_worker = math.prod(workers.inner.values())
    times = Schedule(text, chip_of(workers), network, per_worker).simulate()
    outside = memory.output_size_in_bytes - memory.alias_size_in_bytes
    scratch = memory.temp_size_in_bytes + outside
    return Program(
        times=times,
        scratch=scratch,
        memory=memory.argument_size_in_bytes + scratch,
        seconds=seconds,
        size=memory.generated_code_size_in_bytes,
    )


def chip_of(workers: dj.Workers) -> Chip:
    """Returns the speeds and the memory of the workers' chips."""
    kind = next(iter(workers.sharding.device_set)).device_kind
    return CHIPS["v5e" if "lite" in kind else "v5p"]


def size_of(tree: PyTree) -> int:
    """Returns the bytes of the arrays of a tree."""
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))


def per_chip(tree: PyTree) -> int:
    """Returns the bytes of the parts that one chip holds of a tree's arrays."""
    return sum(
        math.prod(x.sharding.shard_shape(x.shape)) * x.dtype.itemsize
        for x in jax.tree.leaves(tree)
    )


def initial_state(
    tx: optax.GradientTransformation, params: PyTree, workers: dj.Workers
) -> PyTree:
    """Returns the shapes of the optimizer's state, split as `tx.init` splits it."""
    init = workers.spmd(tx.init)
    if not workers.inner:
        return jax.tree.map(
            lambda x: with_sharding(x, workers.sharding), jax.eval_shape(init, params)
        )
    lowered = init.lower(params)
    shardings = lowered.compile().output_shardings
    return jax.tree.map(with_sharding, lowered.out_info, shardings)


def states(
    tx: optax.GradientTransformation,
    params: PyTree,
    initial: PyTree,
    workers: dj.Workers,
    steps: int,
) -> Iterator[PyTree]:
    """Yields the optimizer's state of all workers before each step.

    Integer scalars, such as step counters, have values, and other arrays only shapes.
    A run with parameters of at most 16 entries per axis finds the values.
    """

    def small(x):
        return jnp.ones(workers.shape + tuple(min(size, 16) for size in x.shape))

    def update(state, params):
        return tx.update(params, state, params)[1]

    with jax.default_device(jax.devices("cpu")[0]):
        small_params = jax.tree.map(small, params)
        init = tx.init
        run = update
        for name in reversed(workers.sizes):
            init = jax.vmap(init)
            run = jax.vmap(run, axis_name=name)
        state = init(small_params)
        run = jax.jit(run)
        for _ in range(steps):
            yield jax.tree.map(
                lambda x, shape: np.asarray(x) if _is_counter(x, workers) else shape,
                state,
                initial,
            )
            state = run(state, small_params)


def _is_counter(x: jax.Array, workers: dj.Workers) -> bool:
    return x.shape == workers.shape and jnp.issubdtype(x.dtype, jnp.integer)


def stacked(tree: PyTree, workers: dj.Workers, specs: PyTree = None) -> PyTree:
    """Returns the shapes of all workers' arrays, on their devices.

    Args:
      tree: Shapes of one worker's arrays.
      workers: The workers.
      specs: How the arrays are split over the chips of a worker.
    """
    lead = workers.sharding.spec  # pyright: ignore[reportAttributeAccessIssue]

    def stack(x, spec):
        sharding = NamedSharding(workers.mesh, PartitionSpec(*lead, *spec))
        return with_sharding(
            jax.ShapeDtypeStruct(workers.shape + x.shape, x.dtype), sharding
        )

    specs = resolve(specs if workers.inner else None, tree, workers.inner)
    return jax.tree.map(stack, tree, specs)


def with_sharding(x: Any, sharding: Sharding) -> jax.ShapeDtypeStruct:
    """Returns the shape of an array with a sharding."""
    return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)
