"""Lets marked messages travel between processes while a step computes its gradient.

The compilers of accelerators can schedule that, given an option. On CPU hosts, a
collective blocks its thread, so the step runs there as three programs: the messages in
a second thread, the gradient beside them, and then the rest. Nothing is under way
between two calls, so checkpoints and other collectives need no care.
"""

import concurrent.futures
from collections.abc import Callable, Hashable
from typing import Any

import jax
from jax.stages import Compiled, Wrapped

from decentral_jax._core.numbers import PyTree
from decentral_jax._jaxpr_analysis.overlap import CutStep

# Options of XLA for a step with such messages, by platform. For an H100, XLA turns this
# scheduler on by itself.
OVERLAP_OPTIONS = {
    "gpu": {"xla_gpu_enable_latency_hiding_scheduler": True},
    "tpu": {"xla_tpu_enable_async_all_to_all": True},
}


class ThreePrograms:
    """A function of all workers, for arguments of one type.

    Args:
      step: One worker's program.
      structure: That of its results.
      jit: Takes a part of that program, and whether it may overwrite donated
        arguments. Returns its function of all workers.
      static_places: Names and positions of static arguments.
    """

    def __init__(
        self,
        step: CutStep,
        structure: Any,
        jit: Callable[[Callable[..., PyTree], bool], Wrapped],
        static_places: set[int | str],
    ):
        def rest(own: PyTree, shared: PyTree, handed: dict[int, jax.Array]) -> PyTree:
            return structure.unflatten(
                step.rest(jax.tree.leaves((own, shared)), handed)
            )

        self._messages = jit(
            lambda *trees: step.messages(jax.tree.leaves(trees)), False
        )
        self._gradient = jit(
            lambda *trees: step.gradient(jax.tree.leaves(trees)), False
        )
        self._rest = jit(rest, True)
        self._static_places = static_places
        self._compiled_messages: dict[Hashable, Compiled] = {}

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        arrays = [x for k, x in enumerate(args) if k not in self._static_places]
        named = {k: x for k, x in kwargs.items() if k not in self._static_places}
        leaves, structure = jax.tree.flatten((arrays, named))
        # It compiles here, because the other thread lacks this one's settings of JAX.
        key = structure, *(getattr(x, "sharding", None) for x in leaves)
        if key not in self._compiled_messages:
            self._compiled_messages[key] = self._messages.lower(
                *args, **kwargs
            ).compile()
        # JAX would queue both programs behind the previous step, one after the other.
        jax.block_until_ready(leaves)
        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            arriving = thread.submit(self._compiled_messages[key], *arrays, **named)
            handed = self._gradient(*args, **kwargs) | arriving.result()
        return self._rest(*args, _handed=(handed,), **kwargs)
