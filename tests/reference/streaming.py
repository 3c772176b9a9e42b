"""The rule of `stream_changes`, written from its documentation: it has no paper."""

import math
from typing import NamedTuple

import numpy as np

from .basics import gradients, rate, same_start
from .compression import block_quantize, cast_bfloat16


class StreamingRun(NamedTuple):
    """Trajectories, before each iteration and after the last."""

    params: np.ndarray  # x_i, shape=(steps + 1, n, d)
    agreement: np.ndarray  # of `diagnostics`, shape=(steps + 1,)
    residual: np.ndarray  # of `diagnostics`, shape=(steps + 1,)


class Block(NamedTuple):
    """Entries that the rule treats together."""

    entries: np.ndarray  # their indices in the vector that joins all leaves
    length: int  # with the zeros that fill the block


def blocks_of(shapes):
    """The blocks of leaves of these shapes."""
    blocks, start = [], 0
    for shape in shapes:
        entries = start + np.arange(math.prod(shape))
        start += len(entries)
        if len(entries):
            has_rows = len(shape) > 1 and shape[-1] >= 16
            for row in entries.reshape(-1, shape[-1] if has_rows else len(entries)):
                length = math.ceil(len(row) / math.ceil(len(row) / 256))
                parts = np.split(row, range(length, len(row), length))
                blocks += [Block(part, length) for part in parts]
    return blocks


def two_bits(v, length):
    """C: one block at two bits per entry, with levels in bfloat16."""
    filled = np.pad(v, (0, length - len(v)))
    return cast_bfloat16(block_quantize(filled, 2, length, keep_zeros=True))[: len(v)]


def outer_step(z, m, d, rho, period, remaining):
    """The next common block and its momentum."""
    a = min(period / 160, 1 / 5)
    phi = min(1, a * remaining / (2 * period))
    changed = np.where(d == 0, 0, z)
    parallel = changed * (d @ changed) / ((changed @ changed) or 1)
    delta = max(rho, 1 / 3) if d @ changed > 0 else 1
    m = (1 - a) * m + a / period * (min(1 / rho, 3.5) - 1) * (d - parallel)
    return z - (d - parallel) - delta * parallel - phi * period * m, m


def stream_changes(
    grad_fn,
    x0,
    n,
    learning_rate,
    steps,
    fragments,
    period,
    delay=1,
    num_steps=None,
    weights=None,
    *,
    momentum=0.0,
    decay=0.0,
):
    """Local SGD, chained with `stream_changes`.

    Args:
      grad_fn: (t, i, x) -> worker i's stochastic gradient of iteration t at x.
      x0: common start, [d].
      n: number of workers.
      learning_rate: gamma, a float or a callable of t.
      steps: number of iterations.
      fragments: for each fragment, a list of its `Block`s.
      period: H.
      delay: steps from sending a fragment to adopting its result.
      num_steps: the iteration toward which the momentum fades, or None.
      weights: of the workers, [n], or None.
      momentum: of each worker's SGD.
      decay: weight decay that each worker adds to its gradient.

    Returns:
      A StreamingRun.
    """
    is_weighted = weights is not None and np.any(weights)
    shares = np.divide(weights, np.sum(weights)) if is_weighted else np.full(n, 1 / n)
    senders = np.flatnonzero(shares)
    shares = shares[senders]
    stride = period // len(fragments)

    z = np.array(x0, np.float64)
    m = np.zeros_like(z)
    X = same_start(z, n)
    M, E, sent = (np.zeros_like(X) for _ in range(3))
    measured = np.zeros(2)
    run = [(X.copy(), *measured)]
    for t in range(steps):
        fragment = fragments[(t // stride - 1) % len(fragments)] if t >= stride else []
        if t % stride == 0:
            remaining = math.inf if num_steps is None else max(0, num_steps - t)
            agreements, residual, change = [], 0, 0
            for b, length in fragment:
                sent[:, b] = X[:, b]
                own = np.ix_(senders, b)
                D = z[b] - X[own]
                Q = np.array([two_bits(v, length) for v in E[own] + D])
                E[own] += D - Q
                mean, spread = shares @ Q, shares @ np.sum(Q**2, 1)
                d = two_bits(mean, length)
                rho = np.clip(mean @ mean / spread, shares @ shares, 1) if spread else 1
                rho = cast_bfloat16(np.float64(rho))
                z[b], m[b] = outer_step(z[b], m[b], d, rho, period, remaining)
                agreements += [rho] if d.any() else []
                residual += shares @ np.sum(E[own] ** 2, 1)
                change += shares @ np.sum(D**2, 1)
            if agreements:
                new = np.mean(agreements), math.sqrt(residual / (change or np.inf))
                measured += (new - measured) / len(fragments)

        M = momentum * M + gradients(grad_fn, t, X) + decay * X
        X = X - rate(learning_rate, t) * M

        if t % stride == delay - 1:
            for b, _ in fragment:
                X[:, b] = z[b] + (1 + 1 / n) / 2 * (X[:, b] - sent[:, b])
        run.append((X.copy(), *measured))
    return StreamingRun(*map(np.array, zip(*run, strict=True)))
