"""Counts the iterations until the gradient at the averaged model is small."""

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from experiments.papers.detag.spectral_gap import problem

# The gradient norm is measured whenever the iterations have grown by this fraction, and
# at least once per MAX_STRIDE iterations.
RESOLUTION = 0.03
MAX_STRIDE = 64

# Makes an algorithm from a learning rate.
Make = Callable[[Any], optax.GradientTransformation]


def measured_iterations(limit: int) -> Iterator[int]:
    """Yields the iterations after which the gradient is measured, up to `limit`."""
    iteration = 0
    while iteration < limit:
        stride = min(max(1, math.floor(RESOLUTION * iteration)), MAX_STRIDE)
        iteration = min(iteration + stride, limit)
        yield iteration


def gradient_norms(
    make: Make,
    examples: problem.Examples,
    *,
    rates: Sequence[float],
    seeds: int,
    batch_size: int,
    limit: int,
) -> Iterator[tuple[int, np.ndarray]]:
    """Trains with all rates and seeds at once, for as long as the caller iterates.

    An iteration is one call of the algorithm's `update`: one stochastic gradient per
    worker, and at most one round of communication.

    Args:
      make: Function from a learning rate to the algorithm.
      examples: The workers' examples, with leading axes `[workers, examples]`.
      rates: Learning rates.
      seeds: Number of seeds. Each sets the initial model, which is drawn from N(0, I)
        and shared by all workers, and the minibatches, drawn with replacement.
      batch_size: Number of examples per worker per iteration.
      limit: Largest number of iterations.

    Yields:
      The number of iterations so far, and the norm of the gradient of the whole
      objective at the mean of the workers' models, shape `[rates, seeds]`.
    """
    num_workers, per_worker = examples.signs.shape

    def start(rate, model):
        params = jnp.tile(model, (num_workers, 1))
        return params, jax.vmap(make(rate).init, axis_name="workers")(params)

    def train(rate, carry, indices, stride):
        algorithm = make(rate)

        def worker_step(params, state, local, drawn):
            batch = problem.Examples(local.features[drawn], local.signs[drawn])
            gradient = jax.grad(problem.loss)(params, batch)
            updates, state = algorithm.update(gradient, state, params)
            return optax.apply_updates(params, updates), state

        def step(i, carry):
            params, state = carry
            all_workers = jax.vmap(worker_step, axis_name="workers")
            return all_workers(params, state, examples, indices[i])

        params, state = lax.fori_loop(0, stride, step, carry)
        gradient = jax.grad(problem.loss)(params.mean(0), examples)
        return (params, state), jnp.linalg.norm(gradient)

    # The inner maps are over seeds, and the outer ones over rates.
    start_all = jax.jit(jax.vmap(jax.vmap(start, (None, 0)), (0, None)))
    train_seeds = jax.vmap(train, (None, 0, 0, None))
    train_all = jax.jit(jax.vmap(train_seeds, (0, 0, None, None)))

    # NumPy draws the random numbers: JAX's generator would quadruple the compile time.
    generators = [np.random.default_rng(seed) for seed in range(seeds)]
    models = [rng.normal(size=problem.DIMENSION) for rng in generators]
    all_rates = np.asarray(rates, np.float32)
    carry = start_all(all_rates, np.asarray(models, np.float32))
    for begin, end in itertools.pairwise([0, *measured_iterations(limit)]):
        # The indices are padded to one shape, so that `train_all` is compiled once.
        stride = end - begin
        indices = np.zeros((seeds, MAX_STRIDE, num_workers, batch_size), np.int32)
        for of_seed, rng in zip(indices, generators, strict=True):
            of_seed[:stride] = rng.integers(per_worker, size=of_seed[:stride].shape)
        carry, norms = train_all(all_rates, carry, indices, stride)
        yield end, np.asarray(norms)


def arrivals(
    norms: Iterable[tuple[int, np.ndarray]], targets: Sequence[float]
) -> np.ndarray:
    """Finds the first iteration at which the gradient norm is at most each target.

    Stops as soon as all seeds of one rate have reached all targets, because no other
    rate can then have a faster slowest seed.

    Args:
      norms: Iterations and gradient norms, as from `gradient_norms`.
      targets: Gradient norms to reach.

    Returns:
      Iterations, shape `[targets, rates, seeds]`; infinite if a run had not arrived
      when training stopped.
    """
    first = np.array(np.inf)
    for iteration, norm in norms:
        arrived = norm <= np.reshape(targets, (-1, 1, 1))
        first = np.minimum(first, np.where(arrived, iteration, np.inf))
        if np.isfinite(first).all((0, 2)).any():
            break
    return first
