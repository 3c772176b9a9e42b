"""The task of `benchmarks.peers.failures`: logistic regression on the digits."""

import functools
from typing import Any

import jax
import numpy as np
import optax
from sklearn.datasets import load_digits

MOST_STEPS = 1200  # of the fastest peer
BATCH = 16
START = {"w": np.zeros((64, 10), np.float32), "b": np.zeros(10, np.float32)}


@functools.cache
def examples() -> tuple[np.ndarray, np.ndarray]:
    """Returns all images, `[N, 64]` in [0, 1], and their labels."""
    x, y = load_digits(return_X_y=True)
    return (x / 16).astype(np.float32), y


def batches(peers: int, seed: int, by_class: bool) -> np.ndarray:
    """Returns the indices of the examples of each step, `[peers, MOST_STEPS, BATCH]`.

    Args:
      peers: Number of peers, each of which draws from its own part of the examples.
      seed: Seed for the parts and the batches.
      by_class: Whether each part has the examples of few classes.
    """
    rng = np.random.default_rng(seed)
    _, labels = examples()
    order = rng.permutation(len(labels))
    if by_class:
        order = np.argsort(labels, kind="stable")
    parts = np.array_split(order, peers)
    return np.array([rng.choice(part, (MOST_STEPS, BATCH)) for part in parts])


def loss(params: Any, batch: Any) -> jax.Array:
    """Returns the loss of multinomial logistic regression on images and labels."""
    x, y = batch
    logits = x @ params["w"] + params["b"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean()
