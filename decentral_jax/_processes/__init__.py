"""Multiple processes: joins them, and reports differences between them early.

JAX runs the same program in every process. If one process has a different topology,
number of workers, or version, the collectives do not match and the job hangs.
Therefore, before the processes run something together, they compare it through the
coordinator's key-value store. If a process differs or does not arrive, every process
raises an error that names it.
"""

from decentral_jax._processes._agreement import initialize

__all__ = ["initialize"]
