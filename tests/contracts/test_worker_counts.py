"""An argument that says how many workers there are is compared with the run."""

import inspect
import itertools

import jax
import jax.numpy as jnp
import optax
import pytest

import decentral_jax as dj

N, SGD, PARAMS = 4, optax.sgd(0.1), jnp.zeros(3)


def step_on_workers(tx, grads=PARAMS, sizes=N):
    workers = dj.Workers(sizes, devices=jax.devices()[:1])
    step = workers.spmd(lambda g: tx.update(g, tx.init(PARAMS), PARAMS)[0])
    return step(workers.replicate(grads))


def run_engine(optimizer):
    def batches(worker):
        return itertools.repeat(jnp.ones(3))

    return dj.engine.run(jnp.subtract, PARAMS, batches, optimizer, 8, num_workers=N)


# Runs of four workers or hubs, with a transformation that is made for `n` of them.
PAIRS = jnp.ones((2, 3))
RUNS = {
    "d_grab": lambda n: step_on_workers(dj.d_grab(6, n), PAIRS),
    "hl_sgd": lambda n: step_on_workers(
        dj.hl_sgd(0.1, n, tau=1, q=1), sizes={"hub": N, "worker": 2}
    ),
    "kernel_halving": lambda n: step_on_workers(
        dj.kernel_halving(6, n, epochs=1), PAIRS
    ),
    "ringleader": lambda n: run_engine(dj.ringleader(SGD, n)),
    "ringleader in a chain": lambda n: run_engine(
        optax.chain(optax.clip(1.0), dj.ringleader(SGD, n))
    ),
    "ringleader in a replay": lambda n: step_on_workers(
        dj.asynchronous(dj.ringleader(SGD, n), dj.traces.round_robin(N, 8))
    ),
    "round_robin": lambda n: step_on_workers(
        dj.asynchronous(SGD, dj.traces.round_robin(n, 8))
    ),
    "uniform_delay": lambda n: step_on_workers(
        dj.asynchronous(SGD, dj.traces.uniform_delay(1, 8, num_workers=n))
    ),
}


def test_all_such_arguments_are_tested():
    functions = {
        name
        for module in (dj, dj.compression, dj.traces)
        for name in module.__all__
        if inspect.isfunction(function := getattr(module, name))
        and {"num_workers", "num_hubs"} & inspect.signature(function).parameters.keys()
    }
    # Theirs is only an upper limit; see test_noise_left.py.
    limited = {"for_workers", "scale_by_worker_adam", "worker_adamw"}
    assert functions - limited == {name.split()[0] for name in RUNS}


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_another_number_is_refused(name):
    for n in (2, 6):
        with pytest.raises(ValueError, match=rf"\b{n}\b") as error:
            RUNS[name](n)
        error.match(rf"\b{N}\b")
    RUNS[name](N)
