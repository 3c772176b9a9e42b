"""What the command lines of benchmarks and single experiments have in common."""

import argparse
import sys
from collections.abc import Callable

from experiments.errors import UsageError
from experiments.training.provenance import versions


def summary(doc: str) -> str:
    """Returns the first line of a docstring."""
    return doc.partition("\n")[0]


def needs(doc: str) -> str:
    """Returns the paragraph "Needs ..." of a docstring in one line, or "" if none."""
    for paragraph in doc.split("\n\n"):
        if paragraph.startswith("Needs "):
            return " ".join(paragraph.split())
    return ""


def parser(doc: str | None) -> argparse.ArgumentParser:
    """Returns a parser with `--version`, whose help comes from a docstring."""
    doc = doc or ""
    result = argparse.ArgumentParser(description=summary(doc), epilog=needs(doc))
    result.add_argument("--version", action="version", version=versions())
    return result


def run(main: Callable[[], None]) -> None:
    """Runs the main function of a benchmark.

    Exits with status 2 and one line if an option cannot be used, and with status 130
    and one line after Ctrl-C.
    """
    try:
        main()
    except UsageError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        print("\nInterrupted.", file=sys.stderr)
        sys.exit(130)
