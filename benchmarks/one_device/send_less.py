"""Compares steps of `dj.send_less` with those of the optimizer alone.

`python -m benchmarks.one_device.send_less` trains a transformer with the shapes of
GPT-2 on random tokens, with all workers on one device. The steps of both optimizers
alternate. It prints the time of a period in units of as many steps with AdamW alone,
and the size of the state.
"""

import time
from typing import Any

import jax
import numpy as np
import optax

import decentral_jax as dj
from benchmarks.support import command
from benchmarks.support.timing import machine
from experiments.training.models import Transformer

VOCABULARY = 50_257


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--tokens", type=int, default=1024, help="per worker and step")
    parser.add_argument("--ratio", type=float, default=30)
    parser.add_argument("--periods", type=int, default=3)
    options = parser.parse_args()
    workers = dj.Workers(options.workers, jax.devices()[:1])
    model = Transformer(VOCABULARY, width=768, layers=12, heads=12)
    shape = options.workers, options.tokens + 1
    tokens = np.random.default_rng(0).integers(VOCABULARY, size=shape, dtype=np.int32)
    params = jax.jit(model.init)(jax.random.key(0), tokens[0, :-1])["params"]
    count = sum(x.size for x in jax.tree.leaves(params))
    alone = optax.adamw(1e-4)
    ours = dj.send_less(alone, ratio=options.ratio, num_steps=10_000)
    period = len(dj.communication_costs(ours, params, axis_sizes={"workers": 8}))
    params = workers.replicate(params)

    def loss_fn(params, tokens):
        logits: Any = model.apply({"params": params}, tokens[:-1])
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[1:])
        return losses.mean()

    def compiled(tx):
        def step(params, state, tokens):
            updates, state = tx.update(jax.grad(loss_fn)(params, tokens), state, params)
            return optax.apply_updates(params, updates), state

        return workers.spmd(step, donate_argnums=(0, 1))

    # To save memory, both optimizers move the same parameters.
    steps = [compiled(tx) for tx in (alone, ours)]
    states = [workers.spmd(tx.init)(params) for tx in (alone, ours)]
    sizes = [sum(x.nbytes for x in jax.tree.leaves(state)) for state in states]
    # The first step compiles. Any `period` steps after it have one exchange.
    times = np.zeros((1 + options.periods * period, 2))
    for row in times:
        for i, step in enumerate(steps):
            start = time.perf_counter()
            params, states[i] = jax.block_until_ready(step(params, states[i], tokens))
            row[i] = time.perf_counter() - start
    ratios = (times[1:, 1] / times[1:, 0]).reshape(-1, period)
    typical = np.median(ratios, axis=0)  # for each step of a period
    is_exchange = np.arange(period) == (period - 2) % period
    print(f"{machine()}\n{options.workers} workers x {count:,} parameters")
    print(f"step with AdamW alone: {np.median(times[1:, 0]):.2f} s")
    print(f"step with an exchange: {typical[is_exchange][0]:.2f} times as long")
    if period > 1:
        print(f"other steps: {np.median(typical[~is_exchange]):.2f} times as long")
    print(f"mean over a period of {period} steps: {typical.mean():.3f} times as long")
    copies = (sizes[1] - sizes[0]) / (4 * count * options.workers)
    print(f"state beside AdamW's: {copies:.1f} copies of the model")


if __name__ == "__main__":
    command.run(main)
