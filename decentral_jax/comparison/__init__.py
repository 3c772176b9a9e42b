"""Try algorithms on your own program, beside one worker and an all-reduce."""

from decentral_jax.comparison._compare import compare, recommended
from decentral_jax.comparison._results import Comparison, Run

__all__ = ["Comparison", "Run", "compare", "recommended"]
