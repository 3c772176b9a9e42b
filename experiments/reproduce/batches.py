"""The images of each step. The seed and the step choose them, so a run can resume."""

import itertools
from collections.abc import Iterator

import numpy as np
from flax import nnx

import decentral_jax as dj
from experiments.data.images import Dataset
from experiments.reproduce.experiment import Run

Batch = tuple[np.ndarray, np.ndarray]

# Of each color, as in the programs of D-GraB and APAM.
MEAN = np.array([0.4914, 0.4822, 0.4465], np.float32)
SCALE = np.array([0.2023, 0.1994, 0.2010], np.float32)
SHIFT = 4  # pixels, at most


def standardized(data: Dataset) -> Dataset:
    """Centers and scales the colors."""
    x_train, x_test = ((x - MEAN) / SCALE for x in (data.x_train, data.x_test))
    return data._replace(x_train=x_train, x_test=x_test)


def batches(
    run: Run, data: Dataset, workers: dj.Workers, optimizer: nnx.Optimizer, start: int
) -> Iterator[Batch]:
    """Yields the batches of this process's workers, after `start` steps."""
    shards = run.experiment.shards(data.y_train, workers.num_workers, run.seed)
    if run.method.gradients:
        numbers = _in_chosen_order(run, np.stack(shards), workers, optimizer, start)
    else:
        numbers = dj.data.Loader(
            np.arange(run.examples),
            workers,
            run.own_batch_size,
            shards=shards,
            seed=run.seed,
        )
        numbers.set_state(numbers.get_state() | {"batches": start})
    local = workers.local
    for step, chosen in enumerate(numbers, start):
        images = data.x_train[chosen]
        if run.experiment.augments:
            for place, worker in np.ndenumerate(local):
                rng = np.random.default_rng([run.seed, step, worker])
                images[place] = augmented(images[place], rng)
        yield images, data.y_train[chosen]


def augmented(images: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Shifts each image on a black ground, and mirrors about half of them."""
    size = images.shape[1]
    ground = np.tile(-MEAN / SCALE, (size + 2 * SHIFT, size + 2 * SHIFT, 1))
    columns = np.arange(3 * size).reshape(size, 3)[::-1].ravel()
    draws = rng.integers([2 * SHIFT + 1, 2 * SHIFT + 1, 2], size=(len(images), 3))
    result = np.empty_like(images)
    for image, new, (top, left, mirrors) in zip(images, result, draws, strict=True):
        if mirrors:  # A reversed slice would copy pixel by pixel.
            image = image.reshape(size, -1).take(columns, 1).reshape(image.shape)
        ground[SHIFT:-SHIFT, SHIFT:-SHIFT] = image
        new[:] = ground[top : top + size, left : left + size]
    return result


def _in_chosen_order(
    run: Run,
    shards: np.ndarray,
    workers: dj.Workers,
    optimizer: nnx.Optimizer,
    start: int,
) -> Iterator[np.ndarray]:
    """Yields numbers of examples, `[workers, gradients, examples of a gradient]`."""
    per_epoch, local = run.steps_per_epoch, workers.local
    groups = shards[:, : per_epoch * run.own_batch_size]
    groups = groups.reshape(len(shards), per_epoch * run.gradients, -1)
    upcoming = workers.spmd(dj.next_examples, static_argnames="batch_size")
    first = per_epoch - start % per_epoch
    for steps in itertools.chain([first], itertools.repeat(per_epoch)):
        # The step updates the optimizer in place, so this is the present order.
        order = upcoming(optimizer.opt_state, batch_size=steps * run.gradients)
        for chosen in np.split(workers.gather(order)[local], steps, axis=1):
            yield groups[local[:, None], chosen]
