"""The tasks: their data, and the settings that an all-reduce trains them with."""

import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import flax.linen as nn
import jax
import numpy as np
import optax

from experiments.data import encoders, images, text
from experiments.suite import models
from experiments.suite.optimizers import ADAMW_DECAY

Batch = Any  # a pytree of NumPy arrays `[examples, ...]`

CONTEXT = 16
LATENTS = 16
HELD_OUT = 2048  # examples, at most
DIRICHLET_ALPHA = 0.1
ENCODER = "sentence-transformers/paraphrase-MiniLM-L3-v2"  # 17 million parameters
EPOCHS = 8  # of the runs in which D-GraB competes


@dataclasses.dataclass(frozen=True, eq=False)
class Task:
    """A program for an all-reduce."""

    model: nn.Module
    train: Batch
    test: Batch
    batch_size: int  # per worker
    # For each of its optimizers, the rate that is best for `steps` and eight workers.
    # The fine-tuning has that of four.
    rates: Mapping[str, float]
    # From the peak learning rate and the number of steps.
    schedule: Callable[[float, int], optax.Schedule]
    # The arguments of AdamW. Muon and Lion read the weight decay.
    adamw: dict[str, Any]
    clips: bool = False  # gradients, to the norm 1
    steps: int = 400
    epochs: int = EPOCHS  # if a call reads the same few examples again and again
    labels: np.ndarray | None = None  # by which the workers' data differ, if they do
    # Draws what is random in a batch.
    augment: Callable[[Batch, np.random.Generator], Batch] = lambda batch, _: batch

    def start(self, seed: int) -> tuple[Any, Any]:
        """Returns the first parameters, and the other variables."""
        variables = _initialized(self.model, seed, take(self.test, slice(1)))
        return variables.pop("params"), variables

    def shapes(self) -> Any:
        """Returns the shapes and dtypes of the parameters."""
        return jax.eval_shape(lambda: self.start(0)[0])

    def shards(self, num_workers: int, rng: np.random.Generator) -> list[np.ndarray]:
        """Returns the numbers of each worker's examples."""
        if self.labels is not None:
            return dirichlet_shards(self.labels, num_workers, self.batch_size, rng)
        count = len(jax.tree.leaves(self.train)[0])
        return np.array_split(rng.permutation(count), num_workers)

    def batches(self, num_workers: int, seed: int) -> Iterator[Batch]:
        """Yields batches of all workers, each of which reshuffles its own shard."""
        rng = np.random.default_rng(seed)
        orders = [
            reshuffled(shard, self.batch_size, rng)
            for shard in self.shards(num_workers, rng)
        ]
        for rows in zip(*orders, strict=True):
            yield self.augment(take(self.train, np.concatenate(rows)), rng)


@functools.partial(jax.jit, static_argnums=0)
def _initialized(model: nn.Module, seed: int, example: Batch) -> Any:
    return model.init(jax.random.key(seed), example, train=False)


def take(examples: Batch, rows: Any) -> Batch:
    """Selects some examples."""
    return jax.tree.map(lambda x: x[rows], examples)


def reshuffled(
    shard: np.ndarray, batch_size: int, rng: np.random.Generator
) -> Iterator[np.ndarray]:
    """Yields full batches of a shard without end, in a new order for each epoch."""
    while True:
        used = len(shard) // batch_size * batch_size
        yield from rng.permutation(shard)[:used].reshape(-1, batch_size)


def dirichlet_shards(
    labels: np.ndarray, num_workers: int, least: int, rng: np.random.Generator
) -> list[np.ndarray]:
    """Divides each class by Dirichlet proportions, until no shard is below `least`."""
    for _ in range(1000):
        owners = np.zeros_like(labels)
        for label in np.unique(labels):
            proportions = rng.dirichlet([DIRICHLET_ALPHA] * num_workers)
            members = labels == label
            owners[members] = rng.choice(num_workers, members.sum(), p=proportions)
        shards = [np.flatnonzero(owners == worker) for worker in range(num_workers)]
        if min(map(len, shards)) >= least:
            return shards
    raise ValueError(f"{len(labels)} examples are too few for {num_workers} workers.")


def cosine(rate: float, steps: int) -> optax.Schedule:
    """Warms up for a tenth of the steps, and decays to 0."""
    shape = optax.warmup_cosine_decay_schedule(0.0, 1.0, steps // 10, steps)
    return lambda step: rate * shape(step)


def linear(rate: float, steps: int) -> optax.Schedule:
    """Decays to 0, without a warm-up."""
    shape = optax.linear_schedule(1.0, 0.0, steps)
    return lambda step: rate * shape(step)


def constant(rate: float, steps: int) -> optax.Schedule:
    """Keeps the rate, as small examples often do."""
    return optax.constant_schedule(rate)


def _windows(tokens: np.ndarray) -> np.ndarray:
    return np.lib.stride_tricks.sliding_window_view(tokens, CONTEXT + 1)[::CONTEXT]


@functools.cache
def _small_mnist(data_dir: Path) -> images.Dataset:
    """Returns MNIST with 14 by 14 pixels in a row."""
    mnist = images.load("mnist", data_dir)
    train, test = (
        x.reshape(-1, 14, 2, 14, 2).mean((2, 4)).reshape(-1, 196)
        for x in (mnist.x_train, mnist.x_test)
    )
    return mnist._replace(x_train=train, x_test=test)


def transformer(data_dir: Path) -> Task:
    """Predicts 1,024 subwords of Shakespeare's plays."""
    plays = text.shakespeare_subwords(data_dir, 1024)
    return Task(
        models.Transformer(plays.vocabulary),
        _windows(plays.tokens_train),
        _windows(plays.tokens_test)[:HELD_OUT],
        batch_size=4,
        rates={"AdamW": 0.016, "Muon": 0.016, "Adafactor": 0.064},
        schedule=cosine,
        adamw={"b2": 0.99, "weight_decay": 0.1},
    )


def lstm(data_dir: Path) -> Task:
    """Predicts the characters of WikiText-2."""
    articles = text.wikitext2_characters(data_dir, 96)
    return Task(
        models.Lstm(articles.vocabulary),
        _windows(articles.tokens_train),
        _windows(articles.tokens_test)[::16][:HELD_OUT],
        batch_size=4,
        rates={"AdamW": 0.064, "Lion": 0.016, "AdaBelief": 0.032, "Adafactor": 0.128},
        schedule=linear,
        adamw={"weight_decay": ADAMW_DECAY},
        clips=True,
    )


def vae(data_dir: Path) -> Task:
    """Encodes MNIST."""

    def with_noise(pixels: np.ndarray, rng: np.random.Generator) -> Batch:
        return pixels, rng.standard_normal((len(pixels), LATENTS), np.float32)

    mnist = _small_mnist(data_dir)
    return Task(
        models.Vae(),
        mnist.x_train,
        with_noise(mnist.x_test[:HELD_OUT], np.random.default_rng(0)),
        batch_size=8,
        rates={"AdamW": 0.008, "Muon": 0.016, "Lion": 0.004, "AdaBelief": 0.008},
        schedule=constant,
        adamw={"weight_decay": 0.0},
        augment=with_noise,
    )


def resnet(data_dir: Path) -> Task:
    """Classifies the first 4,000 images of CIFAR-10, shifted and mirrored at random."""

    def shifted(batch: Batch, rng: np.random.Generator) -> Batch:
        pixels, labels = batch
        mirrors = rng.random((len(pixels), 1, 1, 1)) < 0.5
        pixels = np.where(mirrors, pixels[:, :, ::-1], pixels)
        return np.roll(pixels, rng.integers(-3, 4, size=2).tolist(), (1, 2)), labels

    cifar = images.load("cifar10", data_dir)
    return Task(
        models.ResNet(),
        (cifar.x_train[:4000], cifar.y_train[:4000]),
        (cifar.x_test[:1000], cifar.y_test[:1000]),
        batch_size=8,
        rates={"SGD": 0.4},
        schedule=cosine,
        adamw={},
        augment=shifted,
    )


def resnet_with_group_norm(data_dir: Path) -> Task:
    """The ResNet, in which an example's loss does not depend on its batch."""
    model = models.ResNet(has_group_norm=True)
    return dataclasses.replace(resnet(data_dir), model=model)


def dirichlet(data_dir: Path) -> Task:
    """Classifies MNIST, of which each worker has mostly two or three digits."""
    mnist = _small_mnist(data_dir)
    return Task(
        models.Classifier(),
        (mnist.x_train, mnist.y_train),
        (mnist.x_test, mnist.y_test),
        batch_size=16,
        rates={"AdamW": 0.032},
        schedule=cosine,
        adamw={"weight_decay": 0.01},
        labels=mnist.y_train,
    )


def fine_tuning(data_dir: Path) -> Task:
    """Tells from which article of WikiText-2 a few words are."""
    encoder = encoders.load(ENCODER)
    encoder.tokenizer.no_truncation()
    articles = encoder.tokenizer.encode_batch(text.wikitext2_articles(data_dir))
    windows = [_windows(np.array(x.ids, np.int32))[:, 1:] for x in articles]
    labels = np.repeat(np.arange(len(windows), dtype=np.int32), [*map(len, windows)])
    examples = np.concatenate(windows), labels
    rows = np.random.default_rng(0).permutation(len(labels))
    return Task(
        models.FineTuned(lambda: encoder.model, classes=len(articles)),
        take(examples, rows[HELD_OUT:]),
        take(examples, rows[:HELD_OUT]),
        batch_size=4,
        rates={"AdamW": 0.0008},
        schedule=cosine,
        adamw={"weight_decay": 0.01},
        clips=True,
        steps=80,
    )


TASKS = {
    "transformer": transformer,
    "ResNet": resnet,
    "Dirichlet": dirichlet,
    "LSTM": lstm,
    "VAE": vae,
    "ResNet-GroupNorm": resnet_with_group_norm,
    "fine-tuning": fine_tuning,
}
# The constants of the calls were chosen on these tasks, with these optimizers.
SEEN_TASKS = "transformer", "LSTM", "VAE"
SEEN_OPTIMIZERS = "AdamW", "Lion"
