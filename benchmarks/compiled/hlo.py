"""Reads a compiled program, which XLA prints in the order of execution."""

import dataclasses
import math
import re
from typing import NamedTuple, Self

REDUCTIONS = ("all-reduce", "all-gather", "reduce-scatter", "all-to-all")
PERMUTE = "collective-permute"
COLLECTIVES = (*REDUCTIONS, PERMUTE)
WITHOUT_WORK = {"parameter", "constant", "bitcast", "get-tuple-element", "tuple"}
WITHOUT_WORK |= {"after-all", "opt-barrier"}


class Operation(NamedTuple):
    """One operation of a compiled program."""

    name: str
    shape: str
    opcode: str
    operands: tuple[str, ...]
    line: str


@dataclasses.dataclass
class Totals:
    """Figures of a part of a program, which add up over its operations."""

    def add(self, other: Self, times: int = 1) -> None:
        """Appends another part, executed a number of times."""
        for field in dataclasses.fields(self):
            value = getattr(self, field.name) + times * getattr(other, field.name)
            setattr(self, field.name, value)


def parse(text: str) -> tuple[dict[str, list[Operation]], str]:
    """Returns the operations of each part of a program, and the name of the entry."""
    parts: dict[str, list[Operation]] = {}
    entry = ""
    part = None
    for line in text.splitlines():
        if part is None:
            if match := re.match(r"(ENTRY )?%?([\w.\-]+) \(.*\{\s*$", line):
                part = parts[match[2]] = []
                entry = match[2] if match[1] else entry
        elif line.startswith("}"):
            part = None
        elif match := re.match(
            r"\s+(?:ROOT )?%([\w.\-]+) = (.*?) ([a-z][a-z0-9\-]*)\((.*)", line
        ):
            name, shape, opcode, rest = match.groups()
            operands = tuple(re.findall(r"%([\w.\-]+)", rest.split("), ")[0]))
            part.append(Operation(name, shape, opcode, operands, line))
    return parts, entry


def called(operation: Operation, attribute: str) -> str:
    """Returns the part of the program that an operation runs, or an empty string."""
    match = re.search(rf"\b{attribute}=%([\w.\-]+)", operation.line)
    return match[1] if match else ""


def branches(operation: Operation) -> list[str]:
    """Returns the parts of the program that a conditional chooses from."""
    match = re.search(r"branch_computations=\{(.*?)\}", operation.line)
    if match:
        return re.findall(r"%([\w.\-]+)", match[1])
    return re.findall(r"(?:true|false)_computation=%([\w.\-]+)", operation.line)


def sizes(shape: str) -> list[float]:
    """Returns the bytes of each array in a shape."""
    arrays = re.findall(r"\b(?:pred|[a-z]+(\d+)\w*)\[([\d,]*)\]", shape)
    return [
        int(bits or 8) / 8 * math.prod(int(size) for size in sizes.split(",") if size)
        for bits, sizes in arrays
    ]


def known_trips(loop: Operation) -> int | None:
    """Returns the number of iterations of a loop, if the compiler has noted it."""
    known = re.search(r'known_trip_count":\{"n":"(\d+)"', loop.line)
    return int(known[1]) if known else None
