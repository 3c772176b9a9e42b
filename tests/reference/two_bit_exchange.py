"""The compressed exchange of `send_less`, written from its documentation."""

import math

import ml_dtypes
import numpy as np

from .compression import block_quantize


def two_bits(v):
    """The compressor of `send_less`, in both directions."""
    return block_quantize(v, 2, 512, keep_zeros=True)


def bidirectional(P, messages, compress):
    """One exchange of DoubleSqueeze, Tang et al., ICML 2019, with a server per part.

    Worker k serves part k of each message, which is filled to n equal parts with
    negligible numbers. Its own part reaches it uncompressed.

    Args:
      P: the workers' vectors, [n, d].
      messages: the indices of each group of entries that is divided into parts.
      compress: v -> C(v), the compression by workers and by servers.

    Returns:
      The result, [d], and the errors E, [n, d], with mean_i (P_i - E_i) = result. A
      server's error counts n times, since the next mean divides it by n. Last,
      what reaches the servers, [n, d].
    """
    n = len(P)
    result, E, first = np.zeros_like(P[0]), np.zeros_like(P), np.zeros_like(P)
    for message in messages:
        size = math.ceil(len(message) / n)
        padding = (0, 0), (0, n * size - len(message))
        V = np.pad(P[:, message], padding, constant_values=1e-150)
        mean, errors, rows = np.zeros(n * size), np.zeros_like(V), np.zeros_like(V)
        for k in range(n):
            part = slice(k * size, (k + 1) * size)
            sent = [V[i, part] if i == k else compress(V[i, part]) for i in range(n)]
            mean[part] = compress(np.mean(sent, axis=0))
            errors[:, part], rows[:, part] = V[:, part] - sent, sent
            errors[k, part] = n * (np.mean(sent, axis=0) - mean[part])
        result[message] = mean[: len(message)]
        E[:, message] = errors[:, : len(message)]
        first[:, message] = rows[:, : len(message)]
    return result, E, first


def balanced(P, messages, leaves):
    """`bidirectional` with two bits, in which far smaller leaves are enlarged.

    A leaf's size is the workers' mean of its mean nonzero magnitude, rounded to a
    power of two. If a leaf has at most an eighth of the largest size in its message,
    all leaves of that message are raised to the largest size. A leaf of the result
    is then shrunk until it has at most 1.25 times its unrounded size, and so has what
    the workers sent of it, on average.
    """
    parts = np.split(np.abs(P), np.cumsum(leaves)[:-1], axis=1)
    means = [x.sum(1) / np.maximum(np.count_nonzero(x, axis=1), 1) for x in parts]
    sent = [mean.astype(ml_dtypes.bfloat16).astype(float) for mean in means]
    sizes = np.repeat(np.mean(sent, axis=1), leaves)
    bounds = 1.25 * sizes
    sizes = 2 ** np.floor(np.log2(1e-38 + sizes * 4 / 3))
    scales = np.ones_like(sizes)
    for message in messages:
        shares = sizes[message] / sizes[message].max()
        scales[message] = shares if shares.min() <= 1 / 8 else 1
    result, E, first = bidirectional(P / scales, messages, two_bits)
    result, sent = result * scales, P - E * scales
    is_uneven = np.zeros(len(scales), bool)
    for message in messages:
        is_uneven[message] = scales[message].min() < 1
    for leaf in np.split(np.arange(len(scales)), np.cumsum(leaves)[:-1]):
        reported = np.abs(first[:, leaf]).mean(1).astype(ml_dtypes.bfloat16)
        reported = reported.astype(float).mean() * scales[leaf[0]]
        size = max(np.abs(result[leaf]).mean(), reported)
        if is_uneven[leaf].any() and size > bounds[leaf[0]]:
            result[leaf] *= bounds[leaf[0]] / size
            sent[:, leaf] *= bounds[leaf[0]] / size
    return result, P - sent
