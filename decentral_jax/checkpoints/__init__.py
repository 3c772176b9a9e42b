"""This module saves and restores the workers' state and the data loader's position.

Orbax writes and reads the arrays. The module adds three things:

- A checkpoint is restored only if all its files are exactly as they were written.
- An old checkpoint is deleted only after a newer one is complete, and never if it is
  the last one before a divergence.
- A run can resume on other devices, or with a different number of workers.

:doc:`/training` has a program that saves and resumes, and :doc:`/reference/checkpoints`
describes the files.
"""

from decentral_jax.checkpoints._checkpoints import Checkpoints, Restored
from decentral_jax.checkpoints._migration import migrate
from decentral_jax.checkpoints._one_model import load_model

__all__ = ["Checkpoints", "Restored", "load_model", "migrate"]
