"""Variants of AdamW whose second moment estimates that of a larger batch."""

import numpy as np

from .basics import gradients, mix, rate, same_start


def worker_adamw(
    learning_rate,
    n,
    *,
    b1=0.9,
    b2=0.999,
    eps=1e-8,
    eps_root=0.0,
    weight_decay=1e-4,
    nesterov=False,
):
    """AdamW for one of n workers: the second moment is that of a smoothed gradient.

    In step t = 1, 2, ..., with a = (n - 1) / (n + 1) and all averages starting at 0:
    m <- b1 m + (1 - b1) g; s <- a s + (1 - a) g;
    v <- b2 v + (1 - b2) (s / (1 - a^t))^2. In the long run, s has 1/n of the variance
    of independent gradients, as the mean of n workers has.

    Args:
      learning_rate: gamma, a float or a callable of the 0-based step.
      n: number of workers.
      b1: decay of m.
      b2: decay of v.
      eps: added to the square root.
      eps_root: added under the square root.
      weight_decay: decoupled, and multiplied by gamma.
      nesterov: whether the numerator looks one step ahead, as in NAdam.

    Returns:
      A stateful function (g, x) -> additive update, for arrays of any shape.
    """
    a = (n - 1) / (n + 1)
    t, m, s, v = 0, 0.0, 0.0, 0.0

    def update(g, x):
        nonlocal t, m, s, v
        g, x = np.asarray(g, np.float64), np.asarray(x, np.float64)
        t += 1
        m = b1 * m + (1 - b1) * g
        s = a * s + (1 - a) * g
        v = b2 * v + (1 - b2) * (s / (1 - a**t)) ** 2
        if nesterov:
            numerator = b1 * m / (1 - b1 ** (t + 1)) + (1 - b1) * g / (1 - b1**t)
        else:
            numerator = m / (1 - b1**t)
        direction = numerator / (np.sqrt(v / (1 - b2**t) + eps_root) + eps)
        return -rate(learning_rate, t - 1) * (direction + weight_decay * x)

    return update


def gossip(grad_fn, x0, W, learning_rate, steps, **options):
    """Every worker runs `worker_adamw`, and then they mix: X <- W (X + U).

    Args:
      grad_fn: (t, i, x) -> worker i's stochastic gradient of iteration t at x.
      x0: common start, [d].
      W: mixing matrix, [n, n].
      learning_rate: gamma, a float or a callable of t.
      steps: number of iterations.
      **options: of `worker_adamw`.

    Returns:
      Parameters before each iteration and after the last, [steps + 1, n, d].
    """
    update = worker_adamw(learning_rate, len(W), **options)
    X = same_start(x0, len(W))
    trajectory = [X]
    for t in range(steps):
        X = mix(W, X + update(gradients(grad_fn, t, X), X))
        trajectory.append(X)
    return np.array(trajectory)


def accum_adamw(learning_rate, window, *, b1=0.9, b2=0.999, eps=1e-8, weight_decay=0.0):
    """AccumAdamW of Decent-DP, Wang et al., arXiv 2410.11998.

    M and V are Adam's moments of the mean gradients of the completed windows. A step
    of window k = 1, 2, ... is Adam's step k, with the provisional moments
    m = b1 M + (1 - b1) g and v = b2 V + (1 - b2) g^2.

    `window` is the number of steps in a window. The learning rate follows the steps,
    not the windows. Other arguments and result as in `worker_adamw`.
    """
    t, M, V, total = 0, 0.0, 0.0, 0.0

    def update(g, x):
        nonlocal t, M, V, total
        g, x = np.asarray(g, np.float64), np.asarray(x, np.float64)
        k = t // window + 1
        t += 1
        m = b1 * M + (1 - b1) * g
        v = b2 * V + (1 - b2) * g**2
        direction = m / (1 - b1**k) / (np.sqrt(v / (1 - b2**k)) + eps)
        total = total + g
        if t % window == 0:
            M = b1 * M + (1 - b1) * total / window
            V = b2 * V + (1 - b2) * (total / window) ** 2
            total = 0.0
        return -rate(learning_rate, t - 1) * (direction + weight_decay * x)

    return update
