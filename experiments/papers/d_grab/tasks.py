"""Training tasks for comparing example orders, modeled on those of CD-GraB."""

import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments.data import embeddings, encoders, glue, images, tabular, text
from experiments.errors import UsageError
from experiments.training import models

# Number of tokens per example of the language model, and size of its vocabulary.
SEGMENT = 35
VOCABULARY = 500

Source = Literal[
    "digits", "python", "a9a", "qnli", "mnist", "cifar10", "wikitext2", "m4"
]


@dataclasses.dataclass
class QNLI:
    """Options of the data set "qnli", whose texts a pretrained BERT embeds."""

    encoder: str = encoders.BERT_BASE
    """BERT that embeds the texts: a folder, or a name on the Hugging Face Hub."""
    hold_out: float | None = None
    """Use only dev.tsv, and test on this fraction of its questions, such as 0.2; if not
    given, train on train.tsv and test on dev.tsv."""
    cache_dir: Path | None = None
    """Folder that keeps the embeddings for later runs; if not given,
    decentral_jax/embeddings in $XDG_CACHE_HOME or ~/.cache."""


class Task(NamedTuple):
    """A model, its training examples, and the settings of its training."""

    model: nn.Module
    loss: Callable[[Any, jax.Array], jax.Array]  # (outputs, targets) -> batch mean
    x: np.ndarray  # shape=[N, ...], inputs
    y: np.ndarray  # shape=[N, ...], targets
    rates: tuple[float, ...]  # learning rates to tune over
    momentum: float | None
    epochs: int
    penalty: float = 0.0  # weight of half the squared norm of the parameters
    name: str = ""  # names of the task and of its data set
    test: tuple[np.ndarray, np.ndarray] | None = None  # inputs and classes to test on
    published_rate: float | None = None  # the authors' learning rate for this task
    description: str = ""  # sentences about the data, for captions

    def objective(self, params: Any, x: jax.Array, y: jax.Array) -> jax.Array:
        """Returns the mean loss of a batch, with the penalty."""
        norm = optax.tree.norm(params, squared=True)
        outputs = self.model.apply({"params": params}, x)
        return self.loss(outputs, y) + self.penalty / 2 * norm


def load(
    name: str,
    data_dir: Path | None,
    source: str | None,
    examples: int | None,
    *,
    qnli: QNLI | None = None,
    on_progress: Callable[[float], None] = lambda fraction: None,
) -> Task:
    """Loads a task.

    Args:
      name: "logistic", "lenet", "lstm", "transformer", or "forecast".
      data_dir: Folder with the files; not needed for "digits" and "python".
      source: Name of the data set. If None, the first data set of the task, which needs
        no files unless the task is "forecast".
      examples: Number of training examples to use, from the first on. If None, all.
      qnli: Options of the data set "qnli". If None, the defaults.
      on_progress: Called with each fraction of the texts of "qnli" that is embedded.

    Returns:
      The task.

    Raises:
      UsageError: If the task does not support the data set, or `data_dir` is None for
        a data set that is read from files.
      MissingFileError: If a file is missing.
    """
    makers = {
        "logistic": (_logistic, ("digits", "a9a", "qnli")),
        "lenet": (_lenet, ("digits", "mnist", "cifar10")),
        "lstm": (_lstm, ("python", "wikitext2")),
        "transformer": (_transformer, ("python", "wikitext2")),
        "forecast": (_forecast, ("m4",)),
    }
    make, sources = makers[name]
    source = source or sources[0]
    if source not in sources:
        raise UsageError(
            f"source={source!r} for the task {name} must be one of {sources}."
        )
    if source == "qnli":
        task = _qnli(data_dir, examples, qnli or QNLI(), on_progress)
    else:
        task = make(source, data_dir)
    return task._replace(
        name=f"{name}, {source}", x=task.x[:examples], y=task.y[:examples]
    )


def _table(loader: Callable, source: str, data_dir: Path | None, **options: Any) -> Any:
    if data_dir is None:
        raise UsageError(
            f"data_dir=None, but {source} is read from files: pass data_dir, the "
            "folder that holds them."
        )
    return loader(data_dir, **options)


def _cross_entropy(logits: Any, y: jax.Array) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean()


def _squared_error(outputs: Any, y: jax.Array) -> jax.Array:
    return jnp.square(outputs - y).mean()


def _logistic(source: str, data_dir: Path | None) -> Task:
    if source == "a9a":
        return logistic(_table(tabular.load_a9a, source, data_dir))
    return logistic(images.load(source, data_dir))


def logistic(found: Any) -> Task:
    """Returns a logistic regression on a data set's `x_train` and `y_train`."""
    classes = int(found.y_train.max()) + 1
    return Task(
        model=models.LogisticRegression(classes),
        loss=_cross_entropy,
        x=found.x_train,
        y=found.y_train,
        rates=(0.025, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6),
        momentum=None,
        epochs=30,
        penalty=1e-3,
    )


def _qnli(
    data_dir: Path | None,
    examples: int | None,
    options: QNLI,
    on_progress: Callable[[float], None],
) -> Task:
    """Returns logistic regression on the pooled outputs of a frozen BERT.

    The features, the published rate, and the momentum are those of `main-lr-glue.py` in
    the authors' repository GarlGuo/CD-GraB, commit f8c4cae. The 50 epochs are those of
    the command for QNLI in that commit's readme.
    """
    split: glue.Split = _table(
        glue.load_qnli, "qnli", data_dir, hold_out=options.hold_out
    )
    encoder = encoders.load(options.encoder)
    # Embedding is slow, so leave out unused examples first.
    train_texts = split.train.texts[:examples]
    cache_dir = (options.cache_dir or embeddings.default_cache_dir()).expanduser()
    x = embeddings.embed(
        encoder, train_texts + split.test.texts, cache_dir, on_progress
    )
    x_train, x_test = np.split(x, [len(train_texts)])
    return Task(
        model=models.LogisticRegression(len(glue.LABELS)),
        loss=_cross_entropy,
        x=x_train,
        y=split.train.labels[:examples],
        rates=(1e-4, 3e-4, 1e-3, 2e-3, 4e-3, 8e-3, 0.016, 0.032, 0.064),
        momentum=0.9,
        epochs=50,
        test=(x_test, split.test.labels),
        published_rate=1e-4,
        description=(
            f"The data are GLUE's QNLI ({split.description}). The test set has "
            f"{len(x_test):,} test pairs, each a question and a sentence. The frozen "
            f"encoder {options.encoder} reads each question together with its "
            f"sentence, up to {encoder.max_tokens} tokens in all. The encoder turns "
            "the question and the sentence into one vector, its pooled output. This "
            "vector is the input of the logistic regression."
        ),
    )


def _lenet(source: str, data_dir: Path | None) -> Task:
    found = images.load(source, data_dir)
    return Task(
        model=models.get_model("lenet", found.num_classes),
        loss=_cross_entropy,
        x=found.x_train,
        y=found.y_train,
        rates=(0.02, 0.05, 0.1, 0.2),
        momentum=None,
        epochs=15,
    )


def _lstm(source: str, data_dir: Path | None) -> Task:
    return _language(models.LSTMLanguageModel, source, data_dir, (0.5, 1.0, 2.0, 4.0))


def _transformer(source: str, data_dir: Path | None) -> Task:
    model = functools.partial(models.Transformer, width=32)
    return _language(model, source, data_dir, (0.02, 0.05, 0.1, 0.2))


def _language(
    model: Callable[[int], nn.Module],
    source: str,
    data_dir: Path | None,
    rates: tuple[float, ...],
) -> Task:
    found = text.load_text(source, data_dir, VOCABULARY)
    x, y = text.segments(found.tokens_train, SEGMENT)
    return Task(
        model=model(found.vocabulary),
        loss=_cross_entropy,
        x=x,
        y=y,
        rates=rates,
        momentum=0.9,
        epochs=10,
    )


def _forecast(source: str, data_dir: Path | None) -> Task:
    found = _table(tabular.load_m4_weekly, source, data_dir, windows_per_series=8)
    return Task(
        model=models.Forecaster(),
        loss=_squared_error,
        x=found.x_train,
        y=found.y_train,
        rates=(0.02, 0.04, 0.08, 0.16, 0.32),
        momentum=0.9,
        epochs=30,
    )
