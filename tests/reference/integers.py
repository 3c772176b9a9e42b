"""Messages of four and eight bits, and evenly spaced steps of a slow worker.

Written without seeing the library's code, from "Four and eight bits" in
docs/reference/compression.md, and "The default form" in docs/papers/detag.md. The
docstrings state what those leave open, and the rule for even steps.

A vector [d] consists of consecutive arrays of the given `sizes`, each below 1 MiB.
Numbers pass through float32 only to choose levels and codes. A *pattern* is the bits of
a float32 magnitude, read as an integer.
"""

import math
from fractions import Fraction

import numpy as np

from .basics import gradients, mix, rate, same_start
from .default_detag import kappa, lazy, phase_matrix, refresh, settings
from .tracking import momentum_of_gossip

BLOCK = 64
OCTAVE = 2**23
BFLOAT16_STEP = 2**16
LARGEST_BFLOAT16 = 0x7F7F0000


def block_numbers(sizes):
    """The number of each entry's block, [d]. Each array begins a new block."""
    numbers, first = [], 0
    for size in sizes:
        numbers += [first + j // BLOCK for j in range(size)]
        first += math.ceil(size / BLOCK)
    return np.array(numbers)


def by_block(function, sizes, *vectors):
    """Joins `function` of each block of the vectors, [d]. Padding changes nothing."""
    blocks = block_numbers(sizes)
    vectors = [np.asarray(x, dtype=np.float64) for x in vectors]
    result = np.zeros(len(blocks))
    for b in np.unique(blocks):
        result[blocks == b] = function(*(x[blocks == b] for x in vectors))
    return result


def to_pattern(x):
    return np.abs(x).astype(np.float32).view(np.int32).astype(np.int64)


def from_pattern(pattern):
    return np.asarray(pattern, dtype=np.int32).view(np.float32).astype(np.float64)


def top(block):
    """The pattern of the block's top, which is 0 if no entry is finite."""
    largest = to_pattern(block[np.isfinite(block)]).max(initial=0)
    return min(math.ceil(largest / BFLOAT16_STEP) * BFLOAT16_STEP, LARGEST_BFLOAT16)


def stretch(block):
    """s. Its d count from the largest finite entry, and not from the top."""
    patterns = to_pattern(block[np.isfinite(block)])
    d = (patterns.max(initial=0) - patterns[patterns > 0]) // (OCTAVE // 8)
    d = d[d < 192]
    r = sum(d**3) // sum(d**2) if d.any() else 0
    return max(7 * r // 8 - 14, 0)


def eight_bit_magnitudes(patterns, block):
    """The magnitudes that `patterns` take among the levels of `block`.

    A tie goes to the larger k, which is the smaller level. The limit of 130 applies
    to k after it is rounded.
    """
    k = np.maximum((6 * (top(block) - patterns) + OCTAVE // 2) // OCTAVE, 0)
    levels = np.maximum(top(block) - np.minimum(k, 125) * (OCTAVE // 6), 0)
    return np.where(k <= 130, from_pattern(levels), 0)


def four_bit_magnitudes(patterns, block):
    """The magnitudes that `patterns` take among the levels of `block`.

    Differences are between values, not patterns. A tie goes to the larger level. Only
    an infinity removes level 6, and NaN does not.
    """
    k = np.arange(6 if np.isinf(block).any() else 7)
    depths = k * (3 * OCTAVE // 10) + 809 * stretch(block) * k**4
    levels = np.append(from_pattern(np.maximum(top(block) - depths, 0)), 0)
    magnitudes = np.minimum(from_pattern(patterns), levels[0])
    # The levels descend, and argmin takes the first of equals.
    return levels[np.argmin(abs(magnitudes[:, None] - levels), axis=1)]


def rounded(x, sizes, bits, levels_of=None):
    """Q(x), [d], with the levels of the vector `levels_of`, or else of x.

    An entry above the top takes the top. Zeros, NaN, and infinities stay. Subnormal
    numbers of float32 are patterns like any other, and are not flushed to 0.
    """
    choose = {4: four_bit_magnitudes, 8: eight_bit_magnitudes}[bits]

    def round_block(entries, block):
        patterns = to_pattern(np.where(np.isfinite(entries), entries, 0))
        magnitudes = np.where(patterns > 0, choose(patterns, block), 0)
        return np.where(np.isfinite(entries), np.copysign(magnitudes, entries), entries)

    return by_block(round_block, sizes, x, x if levels_of is None else levels_of)


def send(g, e, sizes, bits):
    """Returns q = Q(g + e / 2) with the levels of g, and the next residual g + e - q.

    In both, e is first clipped to the top of g's block. An entry in which g is 0 or
    not finite sends g, and keeps its e as it was before the clipping.
    """
    bound = by_block(lambda block: from_pattern(top(block)), sizes, g)
    rests = (g == 0) | ~np.isfinite(g)
    clipped = np.where(rests, 0, np.clip(e, -bound, bound))
    q = rounded(g + clipped / 2, sizes, bits, levels_of=g)
    with np.errstate(invalid="ignore"):
        return q, np.where(rests, e, g + clipped - q)


def all_reduce_sgd(grad_fn, x0, workers, learning_rate, steps, sizes, bits):
    """Parallel SGD after an all-reduce in two rounded hops, with error feedback.

    Worker k owns part k of n, each of ceil(blocks / n) consecutive blocks. There,
      m = (g_k + sum_{i != k} Q(g_i + e_i / 2)) / n,
      x <- x - gamma_t Q(m + e_k / 2).
    So a worker's one residual serves the second hop in its own part, and the first
    hop elsewhere.

    Other arguments and the result are as in `averaging.all_reduce_sgd`.
    """
    blocks = block_numbers(sizes)
    owner = blocks // math.ceil((blocks[-1] + 1) / workers)
    X = same_start(x0, workers)
    E = np.zeros_like(X)
    trajectory = [X]
    for t in range(steps):
        m, average = np.zeros_like(X[0]), np.zeros_like(X[0])
        for i, g in enumerate(gradients(grad_fn, t, X)):
            message, e = send(g, E[i], sizes, bits)
            m += np.where(owner == i, g, message) / workers
            E[i, owner != i] = e[owner != i]
        for k in range(workers):
            message, e = send(m, E[k], sizes, bits)
            average[owner == k] = message[owner == k]
            E[k, owner == k] = e[owner == k]
        X = X - rate(learning_rate, t) * average
        trajectory.append(X)
    return np.array(trajectory)


def rounded_gossip(Z, W, rounds, eta, sizes, bits):
    """`rounds` rounds of z <- (1 + eta) (z + (W - I) Q(z)) - eta z_previous, [n, d]."""
    previous = Z
    for _ in range(rounds):
        Q = np.array([rounded(z, sizes, bits) for z in Z])
        change = np.array([W[i] @ (Q - Q[i]) for i in range(len(Z))])
        Z, previous = (1 + eta) * (Z + change) - eta * previous, Z
    return Z


def detag(
    grad_fn,
    x0,
    W,
    learning_rate,
    steps,
    sizes,
    bits,
    period,
    momentum=0.0,
    interval=None,
):
    """The default DeTAG with rounded trackers, whose models mix once in a period.

    Iteration t, from c = v = 0, with rounded messages in AG_R:
      y = AG_R(g + c),  c <- y - g,  v <- momentum v + y,  x <- x - gamma_t v,
    and after each `period` iterations, x <- L x. The first iteration leaves c at 0.
    A refresh has y = AG_R(AG_M(g)). The pages do not say how the messages of AG_M
    travel. Here, they are rounded like those of AG_R.

    W is used as given, so it must be lazy enough already. R is not raised to two, nor
    for the decay over four calls, so W must be one whose default R needs neither.

    R, eta, L, M, the other arguments, and the result are as in `default_detag.detag`.
    """
    rounds, eta = settings(W)
    default_interval, refresh_rounds = refresh(W, rounds)
    interval = default_interval if interval is None else interval
    L = lazy(W, kappa(W, phase_matrix(W, rounds, eta)))
    X = same_start(x0, len(W))
    C = V = np.zeros_like(X)
    trajectory = [X]
    for t in range(steps):
        G = gradients(grad_fn, t, X)
        if (t + 1) % interval == 0:
            Z = rounded_gossip(G, W, refresh_rounds, momentum_of_gossip(W), sizes, bits)
        else:
            Z = G + C
        Y = rounded_gossip(Z, W, rounds, eta, sizes, bits)
        C = Y - G if t > 0 else C
        V = momentum * V + Y
        X = X - rate(learning_rate, t) * V
        if (t + 1) % period == 0:
            X = mix(L, X)
        trajectory.append(X)
    return np.array(trajectory)


def takes_even_step(p, t):
    """Whether call t has a step, if step k is in call ceil(k / p), both from 0.

    A float p stands for the nearest fraction with a denominator of up to a million,
    so 0.3 is 3 / 10. At the rate 0, there is no step.
    """
    p = Fraction(p).limit_denominator(10**6) if isinstance(p, float) else Fraction(p)
    return p > 0 and math.ceil(math.floor(t * p) / p) == t
