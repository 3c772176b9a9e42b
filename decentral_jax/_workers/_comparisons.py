"""Checks that all processes call a step with the same batch and the same program."""

import hashlib
from typing import Any

from jax.stages import Wrapped

from decentral_jax._processes._agreement import agree, agrees
from decentral_jax._processes._watch import calls
from decentral_jax._workers._arguments import Arguments


class BatchCheck:
    """Checks that all processes divide the same batch, in calls 1, 2, 4, and so on.

    Each process keeps only its workers' part. A comparison takes round trips, which a
    slow network cannot afford in every step.
    """

    def __init__(self, arguments: Arguments):
        self._arguments = arguments
        self._calls_with_host_batches = 0

    def __call__(self, args: Any, kwargs: Any) -> None:
        """Counts a call of the step, and compares its batches if that is due."""
        if not (arrays := self._arguments.host_batches(args, kwargs)):
            return
        call = self._calls_with_host_batches + 1
        if call.bit_count() == 1:
            digests = [hashlib.sha256(x.tobytes()).hexdigest() for x in arrays]
            if not agrees("the batch", digests):
                axes = tuple(filter(None, self._arguments.layout.spec))
                raise ValueError(
                    "in several processes, batches must be equal in all, or arrays "
                    "that span them, got NumPy arrays that differ: pass "
                    "jax.make_array_from_process_local_data(jax.NamedSharding("
                    f"workers.mesh, jax.P({axes!r})), batch)."
                )
        self._calls_with_host_batches = call


def check_program(name: str, jitted: Wrapped, args: Any, kwargs: Any) -> Any:
    """Checks that all processes lower a call to the same text; returns its jaxpr."""
    calls.prepares = True
    try:
        traced = jitted.trace(*args, **kwargs)
        text = traced.lower().as_text().encode()
        agree(f"the program of {name}", hashlib.sha256(text).hexdigest())
    finally:
        calls.prepares = False
    return traced.jaxpr
