"""Which devices the collectives of a compiled program connect."""

import ast
import math
import re
from collections.abc import Iterator

import numpy as np


def groups(program: str) -> Iterator[tuple[str, list[list[int]]]]:
    """Yields each collective of a program in HLO, with the devices that it connects.

    Yields:
      The line of the collective, and its groups of devices, or pairs of devices.
    """
    for line in program.splitlines():
        if devices := connected(line):
            yield line, devices


def connected(line: str) -> list[list[int]]:
    """Returns the groups, or the pairs, of devices in one line of a program.

    The list is empty if the line names none. An all-reduce then connects all devices.
    """
    match = re.search(r"(?:replica_groups|source_target_pairs)=(.*)", line)
    return _parse(match[1]) if match and not match[1].startswith("{}") else []


def _parse(text: str) -> list[list[int]]:
    """Reads groups in any of the forms in which XLA writes them."""
    # {{0,2},{1,3}}
    if listed := re.match(r"\{(\{[\d,{} ]*\})\}", text):
        return [list(group) for group in ast.literal_eval(_as_lists(listed[1]))]
    # [2,4]<=[4,2]T(1,0)
    if iota := re.match(r"\[([\d,]+)\]<=\[([\d,]+)\](?:T\(([\d,]+)\))?", text):
        shape, sizes, order = (ast.literal_eval(f"[{x or ''}]") for x in iota.groups())
        devices = np.arange(np.prod(sizes)).reshape(sizes)
        return devices.transpose(order or None).reshape(shape).tolist()
    # mesh['workers'=4,'fsdp'=2] {'workers'}
    mesh = re.match(r"mesh\[(.*?)\] \{(.*?)\}", text)
    assert mesh, text
    axes = re.findall(r"'([^']+)'=(\d+)", mesh[1])
    devices = np.arange(math.prod(int(size) for _, size in axes))
    devices = devices.reshape([int(size) for _, size in axes])
    along = [i for i, (name, _) in enumerate(axes) if f"'{name}'" in mesh[2]]
    moved = np.moveaxis(devices, along, range(-len(along), 0))
    size = int(np.prod([devices.shape[i] for i in along]))
    return moved.reshape(-1, size).tolist()


def _as_lists(braces: str) -> str:
    return "[" + braces.replace("{", "[").replace("}", "]") + "]"
