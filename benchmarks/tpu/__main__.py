"""Runs `benchmarks.compiled`, by default for eight TPU v5e and a smaller model.

Needs libtpu (the extra `tpu`), but no TPU.
"""

from benchmarks.compiled import __main__ as compiled
from experiments.support import command


def main() -> None:
    """Runs the benchmark."""
    compiled.main(slice="v5e:2x4", model="42M")


if __name__ == "__main__":
    command.run(main)
