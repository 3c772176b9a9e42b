"""Loads a pretrained BERT and its tokenizer, from a folder or the Hugging Face Hub."""

import hashlib
import importlib
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from decentral_jax._core import bounded_json
from decentral_jax._core.text_files import decode
from decentral_jax._core.wording import printable
from experiments.data import bert, files
from experiments.errors import MissingFileError, UsageError
from experiments.limits import MAX_DATA_BYTES

BERT_BASE = "google-bert/bert-base-uncased"
FILES = ("config.json", "tokenizer.json", "model.safetensors")

# Settings that `bert` implements. Transformers assumes the last three if absent.
_SUPPORTED = {
    "model_type": "bert",
    "hidden_act": "gelu",
    "position_embedding_type": "absolute",
    "is_decoder": False,
}


class Encoder(NamedTuple):
    """A pretrained model with its tokenizer."""

    model: bert.Bert
    tokenizer: Any  # a `tokenizers.Tokenizer` that cuts texts to `max_tokens`
    max_tokens: int
    digest: str  # of the model's configuration and weights


def load(encoder: str) -> Encoder:
    """Loads a BERT in the format of Transformers.

    Args:
      encoder: Folder with the files `FILES`, or the name of a model on the Hugging
        Face Hub, which is downloaded once.

    Raises:
      UsageError: If a package is missing, the download fails, or a file is missing,
        broken, or of another kind of model.
    """
    tokenizers = _import("tokenizers")
    safetensors = _import("safetensors.numpy")
    paths = _find_files(encoder)
    config_path, tokenizer_path, weights_path = paths
    config_bytes, tokenizer_bytes, weights_bytes = map(files.content_of, paths)
    with files.readable(config_path):
        config = bounded_json.loads(config_bytes, MAX_DATA_BYTES)
        _check_supported(config, encoder)
        shapes = bert.weight_shapes(config)
    max_tokens = config["max_position_embeddings"]
    with files.readable(tokenizer_path):
        tokenizer = tokenizers.Tokenizer.from_str(decode(tokenizer_bytes))
        tokenizer.no_padding()
        tokenizer.enable_truncation(max_tokens)
    # JAX would clip an index beyond the vocabulary without an error.
    if tokenizer.get_vocab_size() > config["vocab_size"]:
        raise UsageError(
            f"{tokenizer_path} has {tokenizer.get_vocab_size()} tokens, but the model "
            f"has {config['vocab_size']}: use the files of one model."
        )
    with files.readable(weights_path):
        weights = _select(safetensors.load(weights_bytes), shapes, weights_path)
    with files.readable(config_path):
        model = bert.build(config, weights)
    digest = hashlib.sha256(config_bytes)
    digest.update(weights_bytes)
    return Encoder(model, tokenizer, max_tokens, digest.hexdigest())


def _import(module: str) -> ModuleType:
    """Imports a package that no other experiment needs."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise UsageError(
            f"a pretrained encoder needs the package {module.partition('.')[0]}: run "
            "pip install -e '.[glue]' in the repository."
        ) from error


def _find_files(encoder: str) -> list[Path]:
    """Returns the paths of `FILES`, and downloads them if `encoder` is not a folder."""
    folder = Path(encoder).expanduser()
    if not folder.is_dir():
        hub = _import("huggingface_hub")
        try:
            return [Path(hub.hf_hub_download(encoder, name)) for name in FILES]
        except Exception as error:  # the types depend on the version of the client
            reason = printable(str(error).strip().partition("\n")[0])
            raise UsageError(
                f"encoder={encoder!r} is not a folder, and cannot be downloaded "
                f"({type(error).__name__}: {reason}): pass a folder, or the name of a "
                f"model on the Hugging Face Hub, such as {BERT_BASE}."
            ) from error
    if missing := [name for name in FILES if not (folder / name).is_file()]:
        raise MissingFileError(
            f"encoder={encoder!r} has no {' and no '.join(missing)}: pass a BERT with "
            f"these files, such as {BERT_BASE}."
        )
    return [folder / name for name in FILES]


def _check_supported(config: dict[str, Any], encoder: str) -> None:
    settings = _SUPPORTED | {"model_type": None} | config
    for name, supported in _SUPPORTED.items():
        if settings[name] != supported:
            raise UsageError(
                f"encoder={encoder!r} has the {name} {settings[name]!r}, expected "
                f"{supported!r}: pass a BERT, such as {BERT_BASE}."
            )
    if config["hidden_size"] % config["num_attention_heads"]:
        raise UsageError(
            f"encoder={encoder!r} has {config['num_attention_heads']} attention heads, "
            f"which do not divide its width {config['hidden_size']}: correct its "
            "config.json."
        )
    if config["type_vocab_size"] < 2:
        raise UsageError(
            f"encoder={encoder!r} has one token type, but pairs of texts need two: "
            f"pass another BERT, such as {BERT_BASE}."
        )


def _select(
    stored: dict[str, np.ndarray], shapes: dict[str, tuple[int, ...]], path: Path
) -> dict[str, np.ndarray]:
    """Returns the weights that `shapes` names, without those of heads for tasks."""
    # Models with a head add a prefix, and the original BERT says gamma and beta.
    weights = {
        name.removeprefix("bert.")
        .replace("LayerNorm.gamma", "LayerNorm.weight")
        .replace("LayerNorm.beta", "LayerNorm.bias"): weight
        for name, weight in stored.items()
    }
    for name, shape in shapes.items():
        if name not in weights or weights[name].shape != shape:
            raise UsageError(
                f"{path} has no weight {name} of shape {shape}: pass a complete BERT "
                f"with its pooler, such as {BERT_BASE}."
            )
    return {name: weights[name] for name in shapes}
