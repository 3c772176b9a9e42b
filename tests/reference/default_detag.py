"""The default form of `dj.detag`, and its choice of rounds and gossip momentum.

Written from the docstring of `dj.detag` alone, without reading the library's code. The
variance of the tracker is derived here.
"""

import itertools

import numpy as np

from .basics import gradients, mix, rate, same_start
from .tracking import momentum_of_gossip


def phase_matrix(W, rounds, eta):
    """The matrix P of `rounds` rounds of z <- (1 + eta) W z - eta z_previous."""
    P = previous = np.eye(len(W))
    for _ in range(rounds):
        P, previous = (1 + eta) * W @ P - eta * previous, P
    return P


def tracker_variance(W, rounds, eta):
    """The stationary variance of the tracker, in units of that of the mean gradient.

    It is the mean over the workers, whose gradients have independent noise of variance
    1. The tracker follows y_t = P (y_{t-1} + g_t - g_{t-1}), so a gradient enters it
    with the matrices P, P (P - I), P^2 (P - I), and so on. Their squared entries add up
    to the workers' total variance. That is also the ratio, since each of n mean
    gradients has the variance 1 / n.

    With Q = P - 1 1^T / n, the mean contributes 1, and the rest is
    tr(Q^2 + Q^2 (I - Q)^2 (I - Q^2)^-1) = 2 tr(Q^2 (I + Q)^-1), if the sum converges.
    """
    n = len(W)
    Q = phase_matrix(W, rounds, eta) - 1 / n
    if np.linalg.norm(Q, 2) >= 1:
        return np.inf
    return 1 + 2 * np.trace(np.linalg.solve(np.eye(n) + Q, Q @ Q))


def best_momentum(W, rounds):
    """The multiple of a twentieth of the paper's momentum with the least variance."""
    candidates = [k / 20 * momentum_of_gossip(W) for k in range(21)]
    return min(candidates, key=lambda eta: tracker_variance(W, rounds, eta))


def settings(W, rounds=None, eta=None):
    """Returns (rounds, eta), with the default in place of each None.

    The default rounds are the fewest with which the variance is at most 1.5.
    """
    for candidate in itertools.count(1) if rounds is None else [rounds]:
        momentum = best_momentum(W, candidate) if eta is None else eta
        if rounds is not None or tracker_variance(W, candidate, momentum) <= 1.5:
            return candidate, momentum
        if candidate > 1000:
            raise ValueError("no number of rounds brings the variance down to 1.5")


def detag(grad_fn, x0, W, learning_rate, steps, rounds=None, eta=None, momentum=0.0):
    """DeTAG with one step per iteration, along the tracker that it has just mixed.

    Iteration t, from c = v = 0:
      y = AG_R(g + c),  c <- y - g,  v <- momentum v + y,  x <- W (x - gamma_t v).

    Args:
      grad_fn: (t, i, x) -> worker i's stochastic gradient of iteration t at x.
      x0: common start, [d].
      W: symmetric doubly stochastic matrix, [n, n].
      learning_rate: gamma, a float or a callable of t.
      steps: number of iterations.
      rounds: R, or None for the default.
      eta: momentum of the rounds, or None for the default.
      momentum: heavy-ball coefficient on the tracker.

    Returns:
      Parameters before each iteration and after the last, [steps + 1, n, d].
    """
    P = phase_matrix(W, *settings(W, rounds, eta))
    X = same_start(x0, len(W))
    C = V = np.zeros_like(X)
    trajectory = [X]
    for t in range(steps):
        G = gradients(grad_fn, t, X)
        Y = mix(P, G + C)
        C = Y - G
        V = momentum * V + Y
        X = mix(W, X - rate(learning_rate, t) * V)
        trajectory.append(X)
    return np.array(trajectory)
