"""Checkpoints of whole runs: the state of all workers, and the position in the data.

Orbax writes and reads the arrays. Beyond Orbax, a checkpoint counts only if every byte
is as it was written, nothing is deleted before its successor is complete, and a run may
resume on other devices or with a different number of workers.

A checkpoint is a folder `<step>`, or `<step>.<attempt>` if that step has been saved
before. No save writes into an existing folder. Each folder holds

- `state/`: the arrays, written by Orbax;
- `notes.json`: the run, the workers, the structure of the state, and the user's data;
- `digests.json`: the SHA-256 of each file. It is written last and marks the checkpoint
  as complete.
"""

from decentral_jax._core.wording import suggest_names
from decentral_jax.checkpoints._checkpoints import Checkpoints, Restored
from decentral_jax.checkpoints._migration import migrate

__all__ = ["Checkpoints", "Restored", "migrate"]

suggest_names(__name__)
