"""The module `dj.engine` runs asynchronous training on one machine or on several.

One *master* holds the model. Workers compute gradients and send them to the master. By
default, the workers do not wait for each other. See :doc:`/reference/engine`.
"""

from decentral_jax.engine._master import Run
from decentral_jax.engine._progress import Progress, progress_line
from decentral_jax.engine._running import run

__all__ = ["Progress", "Run", "progress_line", "run"]
