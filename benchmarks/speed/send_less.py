"""Compares steps of `dj.send_less` with those of the optimizer alone.

`python -m benchmarks.speed.send_less` trains a transformer with the shapes of
GPT-2 on random tokens, with all workers on one device. Each step adds up the gradients
of some sequences of 1,024 tokens, and then applies them with each optimizer in turn, so
that both share the time of the gradient and its noise. It prints the time of a period
in units of as many steps with AdamW alone, and the size of the state.
"""

import time
from functools import partial

import jax
import numpy as np
import optax

import decentral_jax as dj
from experiments.support import command
from experiments.support.tables import print_table
from experiments.support.training import apply_gradients, next_token_loss
from experiments.training.models import Transformer

VOCABULARY = 50_257
CONTEXT = 1024


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--sequences", type=int, default=8, help="per worker and step")
    parser.add_argument("--ratio", type=float, default=30)
    parser.add_argument("--periods", type=int, default=2)
    options = parser.parse_args()
    workers = dj.Workers(options.workers, jax.devices()[:1])
    model = Transformer(VOCABULARY, width=768, layers=12, heads=12)
    shape = options.workers, CONTEXT + 1
    tokens = np.random.default_rng(0).integers(VOCABULARY, size=shape, dtype=np.int32)
    params = jax.jit(model.init)(jax.random.key(0), tokens[0, :-1])["params"]
    count = sum(x.size for x in jax.tree.leaves(params))
    adamw = optax.adamw(1e-4)
    send_less = dj.send_less(adamw, ratio=options.ratio, num_steps=10_000)
    period = len(dj.communication_costs(send_less, params, axis_sizes={"workers": 8}))
    params = workers.replicate(params)
    loss_fn = next_token_loss(model)

    def accumulate(total, params, tokens):
        return optax.tree.add(total, jax.grad(loss_fn)(params, tokens))

    add_gradient = workers.spmd(accumulate, donate_argnums=0)
    # To save memory, both optimizers move the same parameters.
    updates = [
        workers.spmd(partial(apply_gradients, tx), donate_argnums=0)
        for tx in (adamw, send_less)
    ]
    states = [workers.spmd(tx.init)(params) for tx in (adamw, send_less)]
    sizes = [sum(x.nbytes for x in jax.tree.leaves(state)) for state in states]
    # Seconds of each step for the two updates and for the gradient. Both of the
    # first steps compile, because the second one gets its arrays from the other
    # optimizer. Any `period` steps after them have one exchange.
    warmup = 2
    times = np.zeros((warmup + options.periods * period, 3))
    for step, seconds in enumerate(times):
        grads = jax.block_until_ready(optax.tree.zeros_like(params))
        start = time.perf_counter()
        for _ in range(options.sequences if step >= warmup else 1):
            grads = jax.block_until_ready(add_gradient(grads, params, tokens))
        seconds[2] = time.perf_counter() - start
        for i, update in enumerate(updates):
            start = time.perf_counter()
            params, states[i] = jax.block_until_ready(
                update((params, states[i]), grads)
            )
            seconds[i] = time.perf_counter() - start
    period_means = times[warmup:].reshape(-1, period, 3).mean(1)
    adamw_seconds, send_less_seconds, gradient_seconds = np.median(period_means, axis=0)
    ratio = (gradient_seconds + send_less_seconds) / (gradient_seconds + adamw_seconds)
    copies = (sizes[1] - sizes[0]) / (4 * count * options.workers)
    print_table(
        f"send_less with the ratio {options.ratio:g}, {options.workers} workers, "
        f"{count:,} parameters, {options.sequences * CONTEXT:,} tokens per worker",
        ["quantity", f"mean over a period of {period} steps"],
        [
            ["seconds of the gradient", f"{gradient_seconds:.2f}"],
            ["seconds of the update with AdamW alone", f"{adamw_seconds:.2f}"],
            ["seconds of the update with send_less", f"{send_less_seconds:.2f}"],
            ["step with send_less / step with AdamW alone", f"{ratio:.3f}"],
        ],
        [f"The state has {copies:.1f} more copies of the model than that of AdamW."],
    )


if __name__ == "__main__":
    command.run(main)
