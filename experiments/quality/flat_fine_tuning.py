"""What the flat rule is worth in a short fine-tuning, whole and with adapters.

Four workers teach a pretrained BERT, which reads only lower case, to tell which tokens
of a text begin with a capital. Each takes two windows of 32 tokens per step. The table
of tokens keeps only the rows that the text uses. Adapters are on the queries and the
values.

Needs a text file (--text) and the extra `glue`, and downloads the model.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

from pathlib import Path
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np

import decentral_jax as dj
from experiments import pages, report
from experiments.data import bert, encoders
from experiments.quality import worth
from experiments.quality.data import Data, Folders
from experiments.quality.tasks import Task
from experiments.support import command
from experiments.training import optimizers
from experiments.training.resuming import Memory

SHOWN_COMMAND = "python -m experiments.quality.flat_fine_tuning --text FILE"
WORKERS, BATCH, LENGTH, RANK = 4, 2, 32, 8
RATIO = 200
STEPS = 140
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
TEST_WINDOWS = 128
TABLE = "word_embeddings.weight"
ADAPTED = "attention.self.query.weight", "attention.self.value.weight"
# Where the search for each kind's best rate begins.
RATES = {"whole": 4e-4, "adapters": 1e-2}


class Tagger(nn.Module):
    """Classifies each token. Its variables come from `first_variables`."""

    heads: int
    epsilon: float

    def __call__(self, tokens: jax.Array, train: bool = False) -> jax.Array:
        """Maps `[batch, length]` to logits `[batch, length, 2]`."""
        params: Any = self.variables["params"]
        base: Any = self.variables.get("frozen", params)
        layers = [dict(layer) for layer in base["layers"]]
        for layer, adapters in zip(layers, params.get("adapters", ()), strict=False):
            for name, (down, up) in adapters.items():
                layer[name] += (down @ up).T
        model = bert.Bert(base["embeddings"], layers, {}, self.heads, self.epsilon)
        lengths = jnp.full(len(tokens), LENGTH)
        states = bert.hidden_states(model, tokens, jnp.zeros_like(tokens), lengths)
        return states @ params["output"] + params["bias"]


def first_variables(model: bert.Bert, used: np.ndarray, kind: str) -> dict[str, Any]:
    """Returns the pretrained model with a new output layer, for the used tokens."""
    table = model.embeddings[TABLE][used]
    width = table.shape[1]
    base = {"embeddings": model.embeddings | {TABLE: table}, "layers": model.layers}
    head = {"output": jnp.zeros((width, 2)), "bias": jnp.zeros(2)}
    if kind == "whole":
        return {"params": base | head}
    rng = np.random.default_rng(0)

    def adapter() -> tuple[jax.Array, jax.Array]:
        down = rng.normal(0, width**-0.5, (width, RANK))
        return jnp.asarray(down, jnp.float32), jnp.zeros((RANK, width))

    adapters = [{name: adapter() for name in ADAPTED} for _ in model.layers]
    return {"params": head | {"adapters": adapters}, "frozen": base}


def in_windows(tokens: np.ndarray, labels: np.ndarray) -> Data:
    """Cuts a text into windows, none of which a run sees twice."""
    pairs = np.stack([tokens, labels], -1)[: len(tokens) // LENGTH * LENGTH]
    windows = np.random.default_rng(0).permutation(pairs.reshape(-1, LENGTH, 2))
    test, train = np.split(windows.astype(np.int32), [TEST_WINDOWS])

    def examples(rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        return rows[..., 0], rows[..., 1]

    def batches(seed: int, steps: int) -> tuple[np.ndarray, np.ndarray]:
        shape = WORKERS, steps, BATCH
        if np.prod(shape) > len(train):
            raise SystemExit("the text is too short: pass another, or fewer steps.")
        drawn = np.random.default_rng(seed).choice(len(train), shape, replace=False)
        return examples(train[drawn])

    return Data(batches, examples(test))


def comparisons(
    file: Path, kinds: list[str], steps: int = STEPS, encoder: str = ENCODER
) -> dict[str, worth.Comparison]:
    """Returns the comparison of each kind of fine-tuning."""
    model, tokenizer, *_ = encoders.load(encoder)
    tokenizer.no_truncation()
    text = dj.data.read_text(file)
    encoding = tokenizer.encode(text, add_special_tokens=False)
    used, tokens = np.unique(encoding.ids, return_inverse=True)
    capitals = np.array([text[start].isupper() for start, _ in encoding.offsets])
    data = in_windows(tokens, capitals)
    flat = worth.flat_job(RATIO, steps)
    contenders = {
        "flat, rate of one": worth.Contender(flat, WORKERS, True, rate="one"),
    }
    tagger = Tagger(model.heads, model.epsilon)
    return {
        kind: worth.Comparison(
            Task(
                tagger,
                lambda *_: data,
                optimizers.adamw,
                RATES[kind],
                steps,
                WORKERS,
            ),
            contenders,
            counts=(1, 2, WORKERS),
            pretrained=first_variables(model, used, kind),
        )
        for kind in kinds
    }


def main() -> None:
    """Makes the runs that `--out` lacks, and prints and writes the tables."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    add("--text", type=Path, required=True, help="text to train on")
    add("--model", default=ENCODER, help="or a folder")
    add("--kinds", nargs="+", choices=RATES, default=list(RATES))
    add("--steps", type=int, default=STEPS)
    add("--out", type=Path, default=Path("results/flat_fine_tuning"))
    add("--write", type=Path, help="folder of pages to put the tables in")
    options = parser.parse_args()
    memory, results = Memory(options.out / "runs", resume=True), {}
    compared = comparisons(options.text, options.kinds, options.steps, options.model)
    for kind, comparison in compared.items():
        name = f"{kind}, {options.steps} steps of {options.model} on {options.text}"
        results[kind] = worth.measure(
            name, comparison, Folders(Path(), Path()), 1, memory, print
        )
    tables = {
        "all_reduces": worth.scales(results),
        "worth": worth.worths(results, f"Four workers at the ratio {RATIO}")._replace(
            notes=()
        ),
    }
    output = report.Output(options)
    for name, table in tables.items():
        output.table(name, table)
        if options.write:
            place, file = f"flat-fine-tuning/{name}", options.out / f"{name}.md"
            pages.write_table(options.write, place, file, SHOWN_COMMAND)
    output.close()


if __name__ == "__main__":
    command.run(main)
