"""Kills a run at random moments of its saves, and compares it with one that lives.

Usage: tests/support/killed_saves.py FOLDER KILLS

This process only imports, and never starts JAX, so each restart is a cheap fork.
"""

import collections
import contextlib
import hashlib
import logging
import multiprocessing
import random
import sys
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint  # noqa: F401 (once, for all forks)

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints, _lease

STEPS = 1000  # more than all restarts take together
PATIENCE = 80  # seconds for any message; less than a lease needs to expire
assert PATIENCE < _lease.EXPIRES_AFTER


def fingerprint(state):
    leaves = jax.tree.leaves(state)
    return hashlib.sha256(b"".join(np.asarray(x).tobytes() for x in leaves)).digest()


def slow_down(event, arguments):
    """Stretches the short moments between changes of files, so that kills hit them."""
    if event in ("os.rename", "os.remove", "os.rmdir"):
        time.sleep(0.005)


def train(folder, parent, last_save):
    """Resumes, and reports the state after each step. Saves up to `last_save`."""
    logging.disable(logging.WARNING)
    sys.addaudithook(slow_down)
    jax.config.update("jax_numpy_dtype_promotion", "standard")  # for optax.adam
    jax.config.update("jax_compilation_cache_dir", str(folder.parent / "cache"))
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
    workers = dj.Workers(2, jax.devices()[:1])
    tx = dj.d_psgd(optax.adam(0.01), dj.topology.complete(2))

    @workers.spmd
    def step(params, opt_state, batch):
        updates, opt_state = tx.update(jnp.sin(params + batch), opt_state, params)
        return params + updates, opt_state

    params = np.zeros(10_000, np.float32)
    state, start = workers.replicate((params, tx.init(params))), 0
    rng = np.random.default_rng(0)
    with Checkpoints(folder, workers, keep=1) as checkpoints:
        if found := checkpoints.restore(*state):
            state, start = found.state, found.step
            rng.bit_generator.state = found.data
        parent.send(("starts", start, fingerprint(state)))
        for t in range(start + 1, STEPS + 1):
            state = step(*state, rng.random((2, params.size), np.float32))
            parent.send(("stepped", t, fingerprint(state)))
            if t <= last_save:
                began = time.monotonic()
                checkpoints.save(t, *state, data=rng.bit_generator.state)
                checkpoints.wait()
                parent.send(("saved", t, time.monotonic() - began))


@contextlib.contextmanager
def started(folder, last_save=STEPS):
    """Yields a process that trains, and its messages up to its end."""
    reader, writer = multiprocessing.Pipe(duplex=False)
    context = multiprocessing.get_context("fork")
    process = context.Process(target=train, args=(folder, writer, last_save))
    process.start()
    writer.close()

    def messages():
        with contextlib.suppress(EOFError):
            while True:
                assert reader.poll(PATIENCE), "the run hangs"
                yield reader.recv()

    try:
        yield process, messages()
    finally:
        process.kill()
        process.join()


def main(root, kills):
    with started(root / "never killed", last_save=3) as (_, messages):
        seen = list(messages)
    expected = {step: value for event, step, value in seen if event != "saved"}
    assert len(expected) == STEPS + 1
    seconds = min(value for event, _, value in seen if event == "saved")

    rng, folder = random.Random(0), root / "killed"
    outcomes, last_saved, interrupted = collections.Counter(), 0, None
    for _ in range(3 * kills):
        with started(folder) as (process, messages):
            _, start, value = next(messages)
            assert value == expected[start], f"step {start} is restored wrongly"
            assert start in (last_saved, interrupted), f"step {last_saved} is lost"
            if interrupted is not None:
                outcomes["the new one" if start == interrupted else "the last one"] += 1
            # The first save of a restart also cleans up after the kill.
            last_saved, victim = start, start + rng.choice([1, 2])
            for event, step, value in messages:
                if event == "saved":
                    last_saved, interrupted = step, None
                    seconds = value if step > start + 1 else seconds
                    continue
                assert value == expected[step], f"step {step} differs"
                interrupted = step
                if step == victim:
                    time.sleep(rng.uniform(0, 1.2 * seconds))
                    process.kill()
            process.join()
            assert process.exitcode == -9
        if outcomes.total() == kills:
            break
    print(f"{outcomes.total()} kills during a save; resumed from {dict(outcomes)}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
