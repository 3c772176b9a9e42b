"""Training steps, compiled for accelerators that this machine does not have."""

import dataclasses
import functools
import itertools
import math
import re
import time
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec, Sharding

import decentral_jax as dj
from benchmarks.compiled.chips import MEMORY_LIMIT, chip_of
from benchmarks.compiled.gpu import Kernels
from benchmarks.compiled.language_model import CONTEXT
from benchmarks.compiled.schedule import Schedule, Times
from benchmarks.support.memory import peak_bytes, scratch_bytes
from decentral_jax._collectives.inner import resolve
from decentral_jax._core.numbers import PyTree
from decentral_jax._traffic import hlo
from decentral_jax._workers._placement import Network
from experiments.support.training import LossFn, apply_gradients


@dataclasses.dataclass
class Program:
    """A compiled training step.

    Attributes:
      text: Its operations.
      workers: Where it would run.
      scratch: Bytes of memory per chip beyond the arguments, which the results reuse.
      memory: Bytes of memory per chip, including the arguments.
      seconds: Seconds to compile.
      size: Bytes of the program itself.
    """

    text: str
    workers: dj.Workers
    scratch: int
    memory: int
    seconds: float
    size: int

    @functools.cached_property
    def times(self) -> Times:
        """The simulated times and bytes on TPUs."""
        network = Network.of(list(self.workers.mesh.devices.flat))
        assert network is not None
        per_worker = math.prod(self.workers.inner.values())
        chip = chip_of(self.workers)
        return Schedule(self.text, chip, network, per_worker).simulate()

    def kernels(self, choose: Callable[..., Any] = max) -> Kernels:
        """Returns the kernels on GPUs, with the dearest or the cheapest branches."""
        return Kernels(self.text, self.workers.mesh.size, choose)


def training_call(
    tx: optax.GradientTransformation, loss: LossFn | None, scan: int, microbatches: int
) -> Callable[..., Any]:
    """Returns what one call runs on a worker: a step, or a loop over `scan` batches."""

    def step(carry, batch):
        if loss is None:
            return apply_gradients(tx, carry, batch), 0.0
        gradient = functools.partial(jax.value_and_grad(loss), carry[0])
        value, grads = (jax.vmap(gradient) if microbatches > 1 else gradient)(batch)
        return apply_gradients(tx, carry, grads), value

    def call(params, state, batches):
        if scan == 1:
            (params, state), value = step((params, state), batches)
            return params, state, value
        (params, state), values = jax.lax.scan(step, (params, state), batches)
        return params, state, jnp.mean(values)

    return call


def programs(
    tx: optax.GradientTransformation,
    params: PyTree,
    loss: LossFn | None,
    workers: dj.Workers,
    batch: int,
    scratch: int | None = None,
    scan: int = 1,
    specs: PyTree = None,
    specialize: bool = True,
    microbatches: int = 1,
) -> Iterator[Program]:
    """Compiles the training step for each step of one period.

    Steps that run the same program share it. With `scan`, one call runs several steps,
    and the programs are those of the calls.

    Args:
      tx: The algorithm. If workers have several chips, it runs in `dj.sharded`.
      params: Shapes of one worker's parameters.
      loss: Function of parameters and tokens. With None, a step gets its gradients.
      workers: Workers on the devices to compile for.
      batch: Number of sequences per worker.
      scratch: Bytes of memory beyond the arguments that XLA may use to run transfers
        beside computation. None means all memory that the chip has.
      scan: Number of steps that one call runs in a `jax.lax.scan`.
      specs: How parameters are split over the chips of a worker, as in `dj.sharded`.
      specialize: Whether steps that exchange differently are programs of their own, as
        in `dj.Workers.spmd`. If not, there is one program.
      microbatches: Number of gradients that the algorithm takes in a step.

    Yields:
      The program of each step, or of each call.
    """
    sharded_tx = dj.sharded(tx, specs) if workers.inner else tx
    all_params = stacked(params, workers, specs)
    leading = [size for size in (scan, microbatches) if size > 1]
    if loss is None:
        grads = jax.tree.map(lambda x: x.update(shape=(*leading, *x.shape)), params)
        batches = stacked(grads, workers)
    else:
        shape = *leading, batch // microbatches, CONTEXT
        split = PartitionSpec(*[None] * len(leading), "fsdp")
        batches = stacked(jax.ShapeDtypeStruct(shape, jnp.int32), workers, split)
    initial = initial_state(sharded_tx, all_params, workers)
    compiler_options = workers.compiler_options
    if scratch is not None:
        allowed = per_chip((all_params, initial, batches)) + scratch
        share = allowed / chip_of(workers).capacity
        compiler_options[MEMORY_LIMIT] = math.ceil(100 * share)
    step = workers.spmd(
        training_call(sharded_tx, loss, scan, microbatches),
        (0, 1),
        specialize=specialize,
        compiler_options=compiler_options,
    )
    if not specialize or microbatches > 1:
        yield compiled_program(step.lower(all_params, initial, batches), workers)
        return
    compiled: dict[str, Program] = {}
    costs = dj.communication_costs(tx, params, axis_sizes=workers.sizes)
    before_each = states(tx, params, initial, workers, math.lcm(len(costs), scan))
    for state in itertools.islice(before_each, 0, None, scan):
        lowered = step.lower(all_params, state, batches)
        text = lowered.as_text()
        if text not in compiled:
            compiled[text] = compiled_program(lowered, workers)
        yield compiled[text]


def compiled_program(lowered: jax.stages.Lowered, workers: dj.Workers) -> Program:
    """Compiles a program and reads its text and its memory."""
    start = time.perf_counter()
    compiled = lowered.compile()
    seconds = time.perf_counter() - start
    text = compiled.as_text()
    memory = compiled.memory_analysis()
    assert text is not None
    assert memory is not None
    return Program(
        text=text,
        workers=workers,
        scratch=scratch_bytes(compiled),
        memory=peak_bytes(compiled),
        seconds=seconds,
        size=memory.generated_code_size_in_bytes,
    )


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
    compiled = lowered.compile()
    shardings = compiled.output_shardings
    if not all(isinstance(x, Sharding) for x in jax.tree.leaves(shardings)):
        shardings = _shardings_by_shape(compiled.as_text(), lowered.out_info, workers)
    return jax.tree.map(with_sharding, lowered.out_info, shardings)


def _shardings_by_shape(text: Any, results: PyTree, workers: dj.Workers) -> PyTree:
    """Reads from one chip's results how one inner axis splits them.

    For GPUs that are not there, JAX 0.10 leaves the shardings unspecified.
    """
    parts, entry = hlo.parse(text)
    on_one_chip = re.findall(r"\[([\d,]*)\]", parts[entry][-1].shape)
    (name,) = workers.inner
    lead = workers.sharding.spec  # pyright: ignore[reportAttributeAccessIssue]

    def sharding(whole: Any, part: str) -> Sharding:
        sizes = [*zip(whole.shape, map(int, part.split(",")), strict=True)]
        spec = [name if a != b else None for a, b in sizes[len(workers.shape) :]]
        return NamedSharding(workers.mesh, PartitionSpec(*lead, *spec))

    leaves, structure = jax.tree.flatten(results)
    pairs = zip(leaves, on_one_chip, strict=True)
    return structure.unflatten(itertools.starmap(sharding, pairs))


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
