"""What decides the accuracy of federated averaging with one MNIST digit per client.

Flower's baseline `niid_bench` publishes 19 ± 12%. Its program differs from plain
`dj.local_sgd` on a Flax model in four settings, which this experiment switches one by
one. All variants of a seed start from the same kernels.
"""

import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax._core.wording import counted
from experiments import report
from experiments.data import images
from experiments.errors import UsageError, check_among
from experiments.relatives.federated_rounds import NO_EXAMPLE, LocalSGD, train_round
from experiments.settings import RunOptions, check_at_least
from experiments.training import resuming
from experiments.training.studies import NarrowLeNet, with_random_biases

CLIENTS = 10
EPOCHS = 10
BATCH_SIZE = 64
MODEL = NarrowLeNet()


class Variant(NamedTuple):
    """Which settings of the published program a run has."""

    random_biases: bool = False  # PyTorch's initial biases; Flax's are zero
    reset_momentum: bool = False  # each round begins without momentum
    weight_by_size: bool = False  # clients with more images count more in the average
    # Each client passes through its shuffled images, so that larger clients take more
    # steps. Otherwise, all draw equally many batches with replacement.
    whole_epochs: bool = False


PUBLISHED = Variant(True, True, True, True)
VARIANTS = {
    "plain": Variant(),
    "random-biases": Variant(random_biases=True),
    "reset-momentum": Variant(reset_momentum=True),
    "weight-by-size": Variant(weight_by_size=True),
    "whole-epochs": Variant(whole_epochs=True),
    "published": PUBLISHED,
    "published-zero-biases": PUBLISHED._replace(random_biases=False),
}


@dataclasses.dataclass
class OneLabel(RunOptions):
    """Switches the published settings of FedAvg with one digit per client."""

    data_dir: Path | None = None
    """Folder with the files of MNIST (idx or .gz)."""
    variants: tuple[str, ...] = tuple(VARIANTS)
    """Variants to run: none of the published settings, one, all, or all but one."""
    rounds: int = 50
    """Number of times that the clients average their models."""
    batch_images: int = 8
    """Images of each batch of 64 that enter its gradient; fewer are faster."""
    negligible_loss: float = 1e-4
    """Loss below which a client skips the other gradients of a round; 0 skips none."""
    test_images: int = 1000
    """Number of test images to measure the accuracy on, from the first on."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        check_at_least(self, 1, "rounds", "batch_images", "test_images")
        if self.batch_images > BATCH_SIZE:
            raise UsageError(
                f"batch_images must be at most {BATCH_SIZE}, got {self.batch_images}."
            )
        check_at_least(self, 0, "negligible_loss")
        check_among("variants", self.variants, VARIANTS)
        if not self.variants:
            raise UsageError(f"variants is empty: name some of {', '.join(VARIANTS)}.")
        if self.data_dir is None:
            raise UsageError("data_dir must name the folder with the files of MNIST.")


class Curves(NamedTuple):
    """Measurements of a variant in each round."""

    accuracy: np.ndarray  # shape=[seeds, rounds]: of the averaged model, in percent
    gradients: np.ndarray  # shape=[seeds, rounds]: computed per client, on average


def run(options: OneLabel, output: report.Output) -> dict[str, Curves]:
    """Prints a table of the variants, and writes `one-label-causes.csv`.

    Returns:
      The measurements of each variant.
    """
    dataset = images.load("mnist", options.data_dir)
    dataset = dataset._replace(
        x_test=dataset.x_test[: options.test_images],
        y_test=dataset.y_test[: options.test_images],
    )
    memory = resuming.memory(options)
    train = _trainer(dataset, options)
    curves = {}
    total = len(options.variants) * options.seeds
    with output.progress.bar("One digit per client", total) as bar:
        for name in options.variants:
            runs = []
            for seed in range(options.seeds):
                compute = functools.partial(train, VARIANTS[name], seed)
                runs.append(memory.recall(f"{name}, seed {seed}", compute))
                bar.advance(1)
            curves[name] = Curves(
                accuracy=np.stack([run["accuracy"] for run in runs]),
                gradients=np.stack([run["gradients"] for run in runs]),
            )
    output.table("one-label-causes", _table(curves, options, len(dataset.y_test)))
    output.csv("one-label-causes", _rows(curves))
    return curves


def draw_batches(
    parts: list[np.ndarray], whole_epochs: bool, rng: np.random.Generator
) -> np.ndarray:
    """Returns the examples of a round, `[clients, steps, batch]`, for `train_round`.

    Args:
      parts: Indices of each client's examples.
      whole_epochs: See `Variant`.
      rng: Source of the order of the examples.
    """

    def steps(size: float) -> int:
        return EPOCHS * int(np.ceil(size / BATCH_SIZE))

    sizes = [len(part) for part in parts]
    batches = np.full((len(parts), steps(max(sizes)), BATCH_SIZE), NO_EXAMPLE, np.int32)
    for client, part in enumerate(parts):
        if whole_epochs:
            # The last batch of an epoch is shorter.
            epochs = rng.permuted(np.tile(part, (EPOCHS, 1)), axis=1)
            padding = ((0, 0), (0, -len(part) % BATCH_SIZE))
            drawn = np.pad(epochs, padding, constant_values=NO_EXAMPLE)
        else:
            drawn = rng.choice(part, steps(sum(sizes) / len(sizes)) * BATCH_SIZE)
        drawn = drawn.reshape(-1, BATCH_SIZE)
        batches[client, : len(drawn)] = drawn
    return batches


def _trainer(
    dataset: images.Dataset, options: OneLabel
) -> Callable[[Variant, int], dict[str, np.ndarray]]:
    """Returns a function that trains a variant with a seed; all share one program."""
    parts = [np.flatnonzero(dataset.y_train == digit) for digit in range(CLIENTS)]
    sizes = np.array([len(part) for part in parts], np.float32)
    if not sizes.all():
        raise UsageError(
            f"data_dir has no training image of the digit {sizes.argmin()}: pass a "
            "folder with all of MNIST."
        )
    data = jnp.asarray(dataset.x_train), jnp.asarray(dataset.y_train)
    x_test = jnp.asarray(dataset.x_test)
    optimizer = LocalSGD(
        rate=0.01,
        momentum=0.9,
        weight_decay=1e-5,
        negligible_loss=options.negligible_loss,
    )
    initialize = jax.jit(MODEL.init)
    next_round = jax.jit(functools.partial(train_round, MODEL, optimizer))

    @jax.jit
    def predict(params: Any, x: jax.Array) -> jax.Array:
        return cast(jax.Array, MODEL.apply({"params": params}, x)).argmax(-1)

    def train(variant: Variant, seed: int) -> dict[str, np.ndarray]:
        bias_rng, batch_rng = np.random.default_rng(seed).spawn(2)
        params = initialize(jax.random.key(seed), x_test[:1])["params"]
        if variant.random_biases:
            params = with_random_biases(
                params, functools.partial(bias_rng.uniform, -1, 1)
            )
        at_rest = jax.tree.map(lambda x: np.zeros((CLIENTS, *x.shape), x.dtype), params)
        velocities = at_rest
        weights = sizes if variant.weight_by_size else np.ones_like(sizes)
        accuracies = []
        gradients = []
        for _ in range(options.rounds):
            if variant.reset_momentum:
                velocities = at_rest
            batches = draw_batches(parts, variant.whole_epochs, batch_rng)
            batches = batches[..., : options.batch_images]
            params, velocities, computed = next_round(
                params, velocities, batches, weights, data
            )
            predictions = np.asarray(predict(params, x_test))
            accuracies.append(100 * np.mean(predictions == dataset.y_test))
            gradients.append(np.asarray(computed).mean())
        return {"accuracy": np.array(accuracies), "gradients": np.array(gradients)}

    return train


def _table(
    curves: dict[str, Curves], options: OneLabel, test_images: int
) -> report.Table:
    """Tabulates the accuracy in the best round, which the authors report."""
    rows = []
    for name, (accuracy, gradients) in curves.items():
        best = accuracy.max(1)
        rows.append(
            (
                name,
                report.spread(best, 0),
                ", ".join(f"{value:.0f}" for value in best),
                report.spread(accuracy.mean(1), 0),
                f"{gradients.mean():.0f}",
            )
        )
    columns = (
        "settings",
        "best round, accuracy %",
        "best round, accuracy % of each seed",
        "mean of all rounds, accuracy %",
        "gradients per client per round",
    )
    notes = [
        f"Each client trains LeNet on MNIST, with batches of {BATCH_SIZE} images. "
        f"In each round, a client takes enough steps for about {EPOCHS} passes over "
        "its images. The optimizer is SGD with rate "
        "0.01, momentum 0.9, and weight decay 1e-5. "
        "The table shows the accuracy of the averaged model on the first "
        f"{test_images:,} test images. Figures with ± are the mean and standard "
        f"deviation over {counted(options.seeds, 'seed')}. The seeds are numbered "
        "from 0.",
        "The variant `plain` trains as `dj.local_sgd` does, with biases that start at "
        "zero. The variant `published` has all four settings of Flower's `niid_bench`. "
        "Flower runs 50 rounds, and reports an accuracy of 19.33 ± 11.82% for the best "
        "round.",
    ]
    if options.batch_images < BATCH_SIZE:
        notes.append(
            "To save time, each gradient is computed from only "
            f"{options.batch_images} of the images in its batch."
        )
    if options.negligible_loss:
        notes.append(
            "To save time, a client stops computing gradients for the rest of a round "
            f"once its loss on a batch is below {options.negligible_loss:g}. For the "
            "rest of that round, only the client's momentum and the weight decay "
            "change its model."
        )
    rounds = counted(options.rounds, "round")
    title = f"Federated averaging, {CLIENTS} clients with one digit each, {rounds}"
    return report.Table(title, columns, rows, notes)


def _rows(curves: dict[str, Curves]) -> list[dict[str, Any]]:
    """Returns one row per variant, seed, and round."""
    return [
        {
            "variant": name,
            "seed": seed,
            "round": index + 1,
            "test_accuracy": round(float(accuracy[seed, index]) / 100, 6),
            "gradients_per_client": float(gradients[seed, index]),
        }
        for name, (accuracy, gradients) in curves.items()
        for seed, index in np.ndindex(accuracy.shape)
    ]
