"""The default form of `dj.detag`, and its choice of rounds and gossip momentum.

It follows the docstring of `dj.detag`, and docs/papers/detag.md. The variance of the
tracker is derived here.
"""

import math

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


def lazy(W, kappa):
    return kappa * W + (1 - kappa) * np.eye(len(W))


def loads(M, P):
    """Returns w of each mode of disagreement, and the part of its bound that 4 w p is.

    The bounds are -(1 - w) (1 - p) and (1 + w) (1 + p).
    """
    # The shift puts the constant vector first.
    vectors = np.linalg.eigh(M - 3 / len(M))[1][:, 1:]
    w, p = (np.diag(vectors.T @ matrix @ vectors) for matrix in (M, P))
    sign = np.sign(w * p)
    return w, 4 * abs(w * p) / ((1 + sign * w) * (1 + sign * p))


def kappa(W, P):
    """The largest multiple of 0.05 with which negative modes use half a bound."""
    for twentieths in range(20, 10, -1):
        w, load = loads(lazy(W, twentieths / 20), P)
        if all(load[w < 0] <= 0.5 + 1e-9):
            return twentieths / 20
    return 0.5


def is_stable(W, rounds, eta):
    P = phase_matrix(W, rounds, eta)
    return all(loads(lazy(W, kappa(W, P)), P)[1] <= 1 + 1e-9)


def settings(W, rounds=None, eta=None):
    """Returns (rounds, eta), with the default in place of each None.

    The default rounds are the fewest that are stable with a variance of at most 1.5.
    The default eta is the stable multiple of a twentieth of the paper's momentum that
    has the least variance.
    """
    if rounds is not None and eta is not None:
        return rounds, eta
    etas = np.arange(21) / 20 * momentum_of_gossip(W) if eta is None else [eta]
    for candidate in range(1, 1000) if rounds is None else [rounds]:
        for variance, momentum in sorted(
            (tracker_variance(W, candidate, x), x) for x in etas
        ):
            is_quiet = rounds is not None or variance <= 1.5
            if is_quiet and variance < np.inf and is_stable(W, candidate, momentum):
                return candidate, float(momentum)
    raise ValueError("no number of rounds brings the variance down to 1.5")


def refresh(W, rounds):
    """Returns (interval, M): the calls between refreshes, and the rounds of one.

    M is the first count, from 1, that leaves at most 1e-4 of each mode of disagreement.
    The modes oscillate, so a larger count may leave more.
    """
    eta = momentum_of_gossip(W)
    w = np.linalg.eigvalsh(W)[:-1]
    p = previous = np.ones_like(w)
    for M in range(1, 100_000):
        p, previous = (1 + eta) * w * p - eta * previous, p
        if all(abs(p) <= 1e-4):
            return 128 * math.ceil(M / (12 * rounds)), M
    raise ValueError("no number of rounds brings the disagreement down to 1e-4")


def detag(
    grad_fn,
    x0,
    W,
    learning_rate,
    steps,
    rounds=None,
    eta=None,
    momentum=0.0,
    interval=None,
):
    """DeTAG with one step per iteration, along the tracker that it has just mixed.

    Iteration t, from c = v = 0:
      y = AG_R(g + c),  c <- y - g,  v <- momentum v + y,  x <- L (x - gamma_t v).
    L is a lazy W, and the first iteration leaves c at 0, even if it is a refresh.

    Counted from 1, each call that is a multiple of the interval is a refresh, with
    y = AG_R(AG_M(g)). AG_M has the paper's momentum for W, whatever `eta` is, and AG_R
    then starts anew, from z_{-1} = z_0.

    Args:
      grad_fn: (t, i, x) -> worker i's stochastic gradient of iteration t at x.
      x0: common start, [d].
      W: symmetric doubly stochastic matrix, [n, n].
      learning_rate: gamma, a float or a callable of t.
      steps: number of iterations.
      rounds: R, or None for the default.
      eta: momentum of the rounds, or None for the default.
      momentum: heavy-ball coefficient on the tracker.
      interval: calls between refreshes, or None for that of `refresh`. M is the same.

    Returns:
      Parameters before each iteration and after the last, [steps + 1, n, d].
    """
    rounds, eta = settings(W, rounds, eta)
    default_interval, refresh_rounds = refresh(W, rounds)
    interval = default_interval if interval is None else interval
    P = phase_matrix(W, rounds, eta)
    P_refresh = phase_matrix(W, refresh_rounds, momentum_of_gossip(W))
    L = lazy(W, kappa(W, P))
    X = same_start(x0, len(W))
    C = V = np.zeros_like(X)
    trajectory = [X]
    for t in range(steps):
        G = gradients(grad_fn, t, X)
        Z = mix(P_refresh, G) if (t + 1) % interval == 0 else G + C
        Y = mix(P, Z)
        C = Y - G if t > 0 else C
        V = momentum * V + Y
        X = mix(L, X - rate(learning_rate, t) * V)
        trajectory.append(X)
    return np.array(trajectory)
