"""A GPT on a folder of text, as a task for the calls of the suite."""

import dataclasses
from pathlib import Path
from typing import Any

import flax.linen as nn
import jax
import numpy as np

from experiments.data import files, text
from experiments.errors import UsageError
from experiments.language.options import HEAD_WIDTH, Language
from experiments.suite.models import cross_entropy
from experiments.suite.tasks import Task, cosine
from experiments.training.models import Transformer

PIECE = 1 << 14  # characters that are encoded together
PIECES_AT_ONCE = 512
SAMPLED_PIECES = 1000  # from which the subwords are learned, about
HELD_OUT = 2048  # sequences, or a twentieth of them if that is less
EVALUATED_AT_ONCE = 64  # sequences


class Gpt(nn.Module):
    """The loss of a transformer."""

    transformer: Transformer

    def __call__(self, windows: jax.Array, train: bool) -> jax.Array:
        """Returns the nats per token of windows `[batch, length + 1]`."""
        if train or self.is_initializing():
            return _losses(self.transformer(windows[:, :-1]), windows).mean()
        transformer, variables = self.transformer.unbind()

        def loss_of(window: jax.Array) -> jax.Array:
            return _losses(
                transformer.apply(variables, window[None, :-1]), window[None]
            )

        return jax.lax.map(loss_of, windows, batch_size=EVALUATED_AT_ONCE).mean()


def _losses(logits: Any, windows: jax.Array) -> jax.Array:
    return cross_entropy(logits, windows[:, 1:]).mean(1)


@dataclasses.dataclass(frozen=True, eq=False)
class TextTask(Task):
    """A task whose `labels`, if any, name the worker of each sequence."""

    def shards(self, num_workers: int, rng: np.random.Generator) -> list[np.ndarray]:
        """Returns the numbers of each worker's sequences."""
        if self.labels is None:
            return super().shards(num_workers, rng)
        return [np.flatnonzero(self.labels == i) for i in range(num_workers)]


def task_of(options: Language) -> TextTask:
    """Reads the text, and holds out random sequences of it."""
    assert options.data_dir is not None
    tokens = _tokens(_texts(options.data_dir, options.pattern), options.vocabulary)
    length = options.context + 1
    windows = tokens[: len(tokens) // length * length].reshape(-1, length)
    least = max(20, 2 * options.workers * options.batch_size)
    if len(windows) < least:
        raise UsageError(
            f"data_dir has {len(tokens):,} tokens, but needs {least * length:,}: add "
            "text, or lower batch_size or context."
        )
    rng = np.random.default_rng(0)
    held_out = rng.permutation(len(windows))[: min(HELD_OUT, len(windows) // 20)]
    train = np.delete(windows, held_out, 0)
    owners = np.arange(len(train)) * options.workers // len(train)
    transformer = Transformer(
        options.vocabulary,
        options.width,
        options.layers,
        heads=options.width // HEAD_WIDTH,
        mixed_precision=jax.default_backend() != "cpu",
    )
    return TextTask(
        Gpt(transformer),
        train,
        windows[held_out],
        options.batch_size,
        rates={options.optimizer: options.rates[0]},
        schedule=cosine,
        adamw={"b2": 0.95, "weight_decay": 0.1},
        clips=True,
        steps=options.steps,
        labels=owners if options.different_data else None,
    )


def _texts(folder: Path, pattern: str) -> list[str]:
    """Returns the texts of the files in the order of their paths, each only once."""
    paths = [
        path
        for path in sorted(folder.rglob(pattern or "*"))
        if path.is_file()
        and not any(part.startswith(".") for part in path.relative_to(folder).parts)
    ]
    if not paths:
        raise UsageError(
            f"data_dir='{folder}' holds no file that matches pattern='{pattern}': pass "
            "a folder with text files."
        )
    return list(dict.fromkeys(map(files.text_of, paths)))


def _tokens(texts: list[str], vocabulary: int) -> np.ndarray:
    """Returns all texts in a byte-pair encoding."""
    pieces = [x[i : i + PIECE] for x in texts for i in range(0, len(x), PIECE)]
    sample = pieces[:: max(len(pieces) // SAMPLED_PIECES, 1)]
    encoding = text.byte_pair_encoding(sample, vocabulary)
    return np.concatenate(
        [
            np.array(encoded.ids, np.int32)
            for i in range(0, len(pieces), PIECES_AT_ONCE)
            for encoded in encoding.encode_batch(pieces[i : i + PIECES_AT_ONCE])
        ]
    )
