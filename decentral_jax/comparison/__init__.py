"""Try algorithms on your own program, beside one worker and an all-reduce."""

from decentral_jax.comparison._compare import compare
from decentral_jax.comparison._methods import recommended
from decentral_jax.comparison._optimizers import as_master, without_momentum
from decentral_jax.comparison._results import Comparison, Run
from decentral_jax.comparison._times import Time

__all__ = [
    "Comparison",
    "Run",
    "Time",
    "as_master",
    "compare",
    "recommended",
    "without_momentum",
]
