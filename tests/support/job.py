"""Short runs of the calls that communicate, in a job or on one device.

tests/processes/test_simulation.py starts `python -m tests.support.job FOLDER` in each
process of a job. The models of each call go to `FOLDER/NAME.npy`.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
import optax

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints

WORKERS = 4
STEPS = 12
# Within a period of each call that has one, and within an epoch of D-GraB.
SAVED_STEP = 5
EXAMPLES = 4
SHAPES = {"bias": (10,), "kernel": (16, 16)}
SGD = optax.sgd(0.1, momentum=0.5)
RING = dj.topology.ring(WORKERS)


class Call(NamedTuple):
    make: Callable[[], optax.GradientTransformation]
    shape: int | dict[str, int] = WORKERS
    # Whether messages are rounded, so that the last bit can decide an entry's level
    rounds: bool = False
    # Whether `update` takes the gradients of the two examples that the state names
    orders: bool = False


CALLS = {
    "all_reduce": Call(lambda: dj.all_reduce_sgd(SGD)),
    "int4": Call(lambda: dj.all_reduce_sgd(SGD, wire_dtype="int4"), rounds=True),
    "int8": Call(lambda: dj.all_reduce_sgd(SGD, wire_dtype="int8"), rounds=True),
    "detag": Call(lambda: dj.detag(SGD, RING), rounds=True),
    "published_detag": Call(lambda: dj.detag(0.1, RING, as_published=True, rounds=2)),
    "def_a": Call(
        lambda: dj.detached_sgd(0.1, dj.compression.random_block(4), variant="DEF-A")
    ),
    "d_grab": Call(lambda: optax.chain(dj.d_grab(EXAMPLES, WORKERS), SGD), orders=True),
    "apam": Call(lambda: dj.apam(0.1, dj.traces.from_speeds([1, 2, 3, 4], STEPS))),
    "mll_sgd": Call(
        lambda: dj.mll_sgd(SGD, dj.topology.ring(2), tau=2, q=2),
        shape={"hub": 2, "worker": 2},
    ),
    # It has a period of six steps, and flattens the mean change.
    "send_less": Call(lambda: dj.send_less(SGD, ratio=90), rounds=True),
}


def train(call: Call, folder: Path | None = None) -> np.ndarray:
    """Returns each worker's model as a row, after steps toward its own examples.

    With a folder, the run saves there halfway, and resumes from a new state.
    """
    workers = dj.Workers(call.shape, jax.devices() if folder else jax.devices()[:1])
    tx = call.make()
    rng = np.random.default_rng(0)

    def drawn(*leading):
        return {
            name: rng.standard_normal((*leading, *shape), np.float32)
            for name, shape in SHAPES.items()
        }

    start = drawn()
    examples = workers.shard(drawn(*workers.shape, EXAMPLES))
    init = workers.spmd(tx.init)

    def new_state():
        params = workers.replicate(start)
        return params, init(params)

    @workers.spmd
    def step(params, opt_state, examples):
        chosen = dj.next_examples(opt_state, 2) if call.orders else 0
        grads = jax.tree.map(
            lambda x, y: jax.numpy.subtract(x, y[chosen]), params, examples
        )
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    state = new_state()
    for number in range(STEPS):
        if folder and number == SAVED_STEP:
            with Checkpoints(folder, workers) as checkpoints:
                checkpoints.save(number, *state)
            with Checkpoints(folder, workers) as checkpoints:
                state = checkpoints.restore(*new_state()).state
        state = step(*state, examples)
    leaves = jax.tree.leaves(workers.gather(state[0]))
    return np.concatenate([x.reshape(WORKERS, -1) for x in leaves], axis=1)


def main(folder: Path) -> None:
    dj.initialize()
    print(f"{jax.device_count()} devices of {jax.default_backend()}", flush=True)
    for name, call in CALLS.items():
        models = train(call, folder / name)
        if jax.process_index() == 0:
            np.save(folder / f"{name}.npy", models)
        print(name, "has ended", flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
