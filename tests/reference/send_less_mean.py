"""The rule of `send_less` without the agreement and without the outer momentum."""

import math

import numpy as np

from .basics import gradients, rate, same_start
from .two_bit_exchange import balanced


def send_less_mean(
    grad_fn,
    x0,
    n,
    learning_rate,
    steps,
    ratio,
    different_data,
    leaves,
    messages=None,
    momentum=0.0,
):
    """Local SGD with two-bit exchanges of the mean change, and drift correction.

    Every H steps, with the changes d_i = z - x_i since the common model z:
    d, e_i = balanced(d_i + e_i); x_i <- z <- z - d.

    The optimizer gets g_i - c_i. Only with different data, every H steps,
    c_i <- kappa (c_i + C(h_i) - mean_j C(h_j)), where h_i is the mean of g_i - c_i
    over the period, and kappa = min(1, 2 / sqrt(H)).

    Args:
      grad_fn: (t, i, x) -> worker i's stochastic gradient of iteration t at x.
      x0: common start, [d].
      n: number of workers.
      learning_rate: gamma, a float or a callable of t.
      steps: number of iterations.
      ratio: how many times fewer bytes to send than an all-reduce in float32.
      different_data: whether to correct the drift.
      leaves: sizes of the leaves that make up a vector.
      messages: the indices of each group of entries that is sent together. None joins
        all leaves.
      momentum: of each worker's SGD. Exchanges leave its buffer as it is.

    Returns:
      Parameters before each iteration and after the last, [steps + 1, n, d].
    """
    period = math.ceil(ratio / (7.53 if different_data else 15.06))
    strength = min(1, 2 / math.sqrt(period))
    messages = messages or [np.arange(len(x0))]

    z = np.array(x0, np.float64)
    X = same_start(z, n)
    M, E, corrections, totals = (np.zeros_like(X) for _ in range(4))
    trajectory = [X]
    for t in range(steps):
        G = gradients(grad_fn, t, X) - corrections
        totals = totals + G
        M = momentum * M + G
        X = X - rate(learning_rate, t) * M
        if (t + 1) % period == 0:
            if different_data:
                mean, errors = balanced(totals / period, messages, leaves)
                sent = totals / period - errors
                corrections = strength * (corrections + sent - mean)
            totals = np.zeros_like(X)
            change, E = balanced(z - X + E, messages, leaves)
            z = z - change
            X = same_start(z, n)
        trajectory.append(X)
    return np.array(trajectory)
