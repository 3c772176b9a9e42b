"""Runs `benchmarks.compiled`, by default for eight TPU v5e and a smaller model.

Needs libtpu (the extra `tpu`), but no TPU.
"""

from functools import partial

from benchmarks.compiled.__main__ import main
from experiments.support import command

if __name__ == "__main__":
    command.run(partial(main, __doc__, slice="v5e:2x4", model="42M"))
