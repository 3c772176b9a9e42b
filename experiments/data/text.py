"""Loads text as sequences of token numbers, for language models.

This module does not download anything. "python" is the documentation that Python
includes; the other texts are read from their published files.
"""

import pydoc_data.topics
import re
import unicodedata
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from experiments.data.files import read_text
from experiments.errors import UsageError

TEXTS = ("python", "shakespeare", "wikitext2")

_UNKNOWN = "<unk>"  # how WikiText-2 marks words outside its vocabulary
_END_OF_LINE = "<eos>"
_TRAIN_TENTHS = 9  # tenths of a text without a test file that are for training


class Text(NamedTuple):
    """Training and test text as token numbers.

    Token 0 stands for all unknown words, and token 1 for the most frequent word.
    """

    tokens_train: np.ndarray  # shape=[N], dtype=int32, values in [0, vocabulary)
    tokens_test: np.ndarray  # shape=[M], dtype=int32, values in [0, vocabulary)
    vocabulary: int  # number of different tokens


def load_text(
    name: str, data_dir: str | Path | None = None, vocabulary: int = 1000
) -> Text:
    """Loads a text by name.

    Args:
      name: Name of the text. "python" is the lowercase text of all help topics of the
        running Python, split into words and runs of one repeated punctuation mark; the
        last tenth is the test text. It has about 100,000 tokens, and differs between
        versions of Python. "shakespeare" is split into characters, and has 1.1 million;
        the last tenth is the test text. "wikitext2" is split at white space, with an
        additional token at the end of each line.
      data_dir: Folder with the files, or with a subfolder `tinyshakespeare` or
        `wikitext2` that holds them; not needed for "python". Shakespeare's file is
        `input.txt`. WikiText-2's test file is `wiki.test.tokens` or `test.txt`. The
        training file has "train" instead of "test" in its name, or "valid" if there is
        no such file. The files may be gzipped.
      vocabulary: Number of different tokens to keep, at least 2: one token for all
        unknown words, and the others for the most frequent words of the training text.

    Returns:
      The text. Its vocabulary is smaller if the training text has fewer words.

    Raises:
      UsageError: If the name is unknown, `data_dir` is None for a text that is read
        from files, `vocabulary` is less than 2, or a file is broken.
      MissingFileError: If a file is missing.
    """
    if name not in TEXTS:
        raise UsageError(f"name={name!r} is unknown: pass one of {TEXTS}.")
    if vocabulary < 2:
        raise UsageError(f"vocabulary={vocabulary!r}: pass at least 2.")
    if name == "python":
        train, test = _parts(_python_words())
    elif data_dir is None:
        raise UsageError(
            f"data_dir=None, but name={name!r} is read from files: pass the folder "
            "that holds them, or pass name='python', which needs no files."
        )
    elif name == "shakespeare":
        text = _text(data_dir, "tinyshakespeare", "input.txt")
        # Text copied from a web page has other characters for spaces and accents.
        train, test = _parts(list(unicodedata.normalize("NFKC", text)))
    else:
        train = _wikitext2_words(data_dir, "train", "valid")
        test = _wikitext2_words(data_dir, "test")
    return _tokenize(train, test, vocabulary)


def segments(tokens: np.ndarray, length: int) -> tuple[np.ndarray, np.ndarray]:
    """Cuts a text into consecutive segments that do not overlap.

    Args:
      tokens: Tokens of the text, int32, shape `[M]`.
      length: Number of tokens per segment, from 1 to M - 1.

    Returns:
      Inputs and targets, int32, shape `[(M - 1) // length, length]` each. The target of
      each input token is the token that follows it. Tokens at the end that do not fill
      a segment are omitted.

    Raises:
      UsageError: If `length` is outside its range.
    """
    if not 1 <= length < tokens.size:
        raise UsageError(
            f"length={length!r} for {tokens.size} tokens: pass at least 1, and less "
            "than the number of tokens."
        )
    used = (tokens.size - 1) // length * length
    return tokens[:used].reshape(-1, length), tokens[1 : used + 1].reshape(-1, length)


def python_characters(vocabulary: int) -> Text:
    """Returns the text "python" by characters, with single spaces between its words."""
    return _tokenize(*_parts(list(" ".join(_python_help().split()))), vocabulary)


def wikitext2_characters(data_dir: str | Path, vocabulary: int) -> Text:
    """Returns the text "wikitext2" by characters."""
    train = _wikitext2(data_dir, "train", "valid")
    return _tokenize(list(train), list(_wikitext2(data_dir, "test")), vocabulary)


def wikitext2_articles(data_dir: str | Path) -> list[str]:
    """Returns the articles of the test text of "wikitext2", without their titles."""
    title = re.compile(r"^ *\n *= [^=\n]+ = *\n *\n", re.MULTILINE)
    return title.split(_wikitext2(data_dir, "test").replace(_UNKNOWN, ""))[1:]


def shakespeare_subwords(data_dir: str | Path, vocabulary: int) -> Text:
    """Returns the text "shakespeare" in a byte-pair encoding of its training part."""
    plays = _text(data_dir, "tinyshakespeare", "input.txt")
    parts = ["".join(part) for part in _parts(list(plays))]
    # Of the 256 bytes that it starts with, most never occur.
    encoding = byte_pair_encoding(parts[:1], vocabulary + 256)
    train, test = (encoding.encode(part).tokens for part in parts)
    return _tokenize(train, test, vocabulary)


def byte_pair_encoding(texts: list[str], vocabulary: int) -> Any:
    """Returns a tokenizer that has learned its subwords from some texts.

    Raises:
      UsageError: If the package `tokenizers` is missing.
    """
    try:
        from tokenizers import ByteLevelBPETokenizer
    except ImportError:
        raise UsageError("subwords need a package: pip install tokenizers") from None
    encoding = ByteLevelBPETokenizer()
    encoding.train_from_iterator(texts, vocabulary, show_progress=False)
    return encoding


def _python_help() -> str:
    topics = pydoc_data.topics.topics
    return "\n".join(topics[topic] for topic in sorted(topics)).lower()


def _python_words() -> list[str]:
    # Tokens are words, and runs of one repeated punctuation mark.
    text = _python_help()
    return [match[0] for match in re.finditer(r"\w+|([^\w\s])\1*", text)]


def _parts(words: list[str]) -> tuple[list[str], list[str]]:
    """Divides a text into a training text and a test text."""
    train = len(words) * _TRAIN_TENTHS // 10
    return words[:train], words[train:]


def _wikitext2(data_dir: str | Path, *parts: str) -> str:
    names = [name for part in parts for name in (f"wiki.{part}.tokens", f"{part}.txt")]
    return _text(data_dir, "wikitext2", *names)


def _wikitext2_words(data_dir: str | Path, *parts: str) -> list[str]:
    return _wikitext2(data_dir, *parts).replace("\n", f" {_END_OF_LINE} ").split()


def _text(data_dir: str | Path, sub_folder: str, *names: str) -> str:
    path, text = read_text(data_dir, sub_folder, *names)
    if not text.strip():
        raise UsageError(f"{path} holds no words: fetch it again.")
    return text


def _tokenize(train: list[str], test: list[str], vocabulary: int) -> Text:
    """Numbers the most frequent training words from 1 on, ties alphabetically."""
    counts = Counter(word for word in train if word != _UNKNOWN)
    frequent = sorted(counts, key=lambda word: (-counts[word], word))[: vocabulary - 1]
    numbers = {word: number for number, word in enumerate(frequent, start=1)}

    def tokens(words: list[str]) -> np.ndarray:
        return np.array([numbers.get(word, 0) for word in words], np.int32)

    return Text(tokens(train), tokens(test), vocabulary=len(numbers) + 1)
