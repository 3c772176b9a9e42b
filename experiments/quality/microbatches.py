"""The released name of the command `experiments.papers.d_grab.microbatches`."""

from experiments.papers.d_grab.microbatches import main
from experiments.support import command

if __name__ == "__main__":
    command.run(main)
