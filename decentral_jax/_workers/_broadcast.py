"""Gives all processes the tree of the first one, for `dj.Workers.replicate`.

Processes with one seed have equal trees. They compare digests, so that only the arrays
that differ have to cross the network.
"""

import hashlib
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.experimental import multihost_utils

from decentral_jax._core.keys import unwrap_keys, wrap_keys
from decentral_jax._core.numbers import PyTree
from decentral_jax._processes._agreement import agree, agrees
from decentral_jax._processes._watch import calls


def of_first_process(tree: PyTree) -> PyTree:
    """Returns the tree of process 0. All processes must call this function.

    Arrays that span the processes are the same in all, and stay as they are.
    """
    leaves, structure = jax.tree.flatten(tree)
    local = [i for i, x in enumerate(leaves) if _is_local(x)]
    types = [f"{jnp.result_type(leaves[i])}{jnp.shape(leaves[i])}" for i in local]
    with calls("replicate"):
        agree("the types of the arrays to replicate", _digest(str(types).encode()))
        digests = [_digest(_words(_on_host(leaves[i]))) for i in local]
        if agrees("the arrays to replicate", _digest(str(digests).encode())):
            return tree
        rows = np.frombuffer(bytes.fromhex("".join(digests)), np.uint32)
        rows = multihost_utils.process_allgather(rows.reshape(len(local), -1))
        for i in np.compress((rows != rows[0]).any((0, 2)), local):
            leaves[i] = _broadcast(leaves[i])
    return structure.unflatten(leaves)


def _is_local(x: Any) -> bool:
    return not isinstance(x, Tracer) and getattr(x, "is_fully_addressable", True)


def _digest(data: Any) -> str:
    return hashlib.sha256(data).hexdigest()[:32]


def _on_host(x: Any) -> np.ndarray:
    """Returns an array's data, in the dtype that JAX would give them."""
    data = unwrap_keys(x)
    return np.asarray(jax.device_get(data), jnp.result_type(data))


def _words(x: np.ndarray) -> np.ndarray:
    """Returns the bits of an array as integers, which a sum with zeros leaves exact."""
    data = x.ravel().view(np.uint8)
    return (np.pad(data, (0, -data.size % 4)) if data.size % 4 else data).view("u4")


def _broadcast(x: Any) -> Any:
    own = _on_host(x)
    words = np.asarray(multihost_utils.broadcast_one_to_all(_words(own)))
    first = words.view(np.uint8)[: own.nbytes].view(own.dtype).reshape(own.shape)
    return wrap_keys(first, x)  # pyright: ignore
