"""Writes the files of a data set, and reads the charts of a report."""

import gzip
import json
import re
import struct
from pathlib import Path

import numpy as np

MNIST = {
    "train-images-idx3-ubyte": "x_train",
    "train-labels-idx1-ubyte": "y_train",
    "t10k-images-idx3-ubyte": "x_test",
    "t10k-labels-idx1-ubyte": "y_test",
}


# Text files as editors, spreadsheets, and tools for archives save them again.
SAVED_AGAIN = {
    "byte-order mark": lambda text: text.encode("utf-8-sig"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "no last line end": lambda text: text.removesuffix("\n").encode(),
    "empty lines at the end": lambda text: f"{text}\n\n".encode(),
    "packed": lambda text: gzip.compress(text.encode()),
}
A9A = {
    "a9a": "-1 3:1 11:1 \n+1 1:1 123:0.5\n-1 2:1\n",
    "a9a.t": "+1 122:1\n",
}


def write_files(folder: Path, files: dict[str, str], zipped: bool = False) -> None:
    folder.mkdir(exist_ok=True)
    for name, content in files.items():
        if zipped:
            (folder / f"{name}.gz").write_bytes(gzip.compress(content.encode()))
        else:
            (folder / name).write_text(content)


def read_charts(path: Path) -> list[dict[str, list[float]]]:
    """Returns the first measurement, its mean over seeds, of each curve per chart."""
    text = path.read_text(encoding="utf-8")
    (found,) = re.findall(r'<script type="application/json" id="data">(.*?)<', text)
    return [
        {one["name"]: next(iter(one["y"].values()))[0] for one in chart["series"]}
        for chart in json.loads(found)
    ]


def idx(array: np.ndarray) -> bytes:
    header = struct.pack(f">HBB{array.ndim}I", 0, 8, array.ndim, *array.shape)
    return header + array.tobytes()


def write_mnist(folder: Path, raw: dict[str, np.ndarray], zipped: bool) -> None:
    folder.mkdir(exist_ok=True)
    for name, key in MNIST.items():
        if zipped:
            (folder / f"{name}.gz").write_bytes(gzip.compress(idx(raw[key])))
        else:
            (folder / name).write_bytes(idx(raw[key]))
