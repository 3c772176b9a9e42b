"""The common model of a run, its outer step, and the compression of changes.

All arrays are float32 on the host, and the CPU works on one leaf at a time, so that a
site needs no memory on its accelerators. The codec and the outer step are those of
`dj.send_less`.
"""

import contextlib
import functools
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax.algorithms._send_less import CODEC, outer_momentum
from decentral_jax.sites._files import Change
from decentral_jax.sites._log import Body
from decentral_jax.transforms._adaptive_momentum import extrapolate

FLOAT = np.dtype("<f4")


@contextlib.contextmanager
def _on_host() -> Iterator[None]:
    """Computes on the CPU, also where the user has set a mesh or a transfer guard."""
    cpu = jax.local_devices(backend="cpu")[0]
    with jax.set_mesh(None), jax.default_device(cpu), jax.transfer_guard("allow"):
        yield


def _decode(payload: Any, size: int) -> jax.Array:
    return CODEC.decompress(None, payload, jax.ShapeDtypeStruct((size,), jnp.float32))


@jax.jit
def _compress(change: jax.Array, residual: jax.Array) -> tuple[Any, jax.Array, Any]:
    """Returns the payload, the new residual, and the change's squared norm."""
    pending = residual + change
    payload = CODEC.compress(None, pending)
    return payload, pending - _decode(payload, change.size), jnp.sum(change**2)


@functools.partial(jax.jit, donate_argnums=0)
def _add(total: jax.Array, payload: Any, share: float) -> jax.Array:
    return total + share * _decode(payload, total.size)


_extrapolate = jax.jit(extrapolate)


class CommonModel:
    """The state that all sites share; see `_log.Model`.

    Args:
      settings: The fields of the manifest.
    """

    def __init__(self, settings: dict[str, Any]):
        self._settings = settings
        self._sizes = [math.prod(x["shape"]) for x in settings["leaves"].values()]
        # Flat leaves in the order of the manifest. They are replaced, never changed.
        self.params: list[np.ndarray] = []
        self._momentum: list[np.ndarray] = []
        vectors = [jax.ShapeDtypeStruct((size,), jnp.float32) for size in self._sizes]
        with _on_host():
            self._payloads = [jax.eval_shape(_compress, x, x)[0] for x in vectors]
        arrays = jax.tree.leaves(self._payloads)
        self.change_bytes = sum(x.size * x.dtype.itemsize for x in arrays)
        self.snapshot_bytes = 2 * FLOAT.itemsize * sum(self._sizes)

    def first(self, leaves: Iterable[np.ndarray]) -> bytes:
        """Returns the content of a first model: a snapshot's body without momentum."""
        return b"".join(x.astype(FLOAT).tobytes() for x in leaves)

    def dump(self) -> bytes:
        arrays = *self.params, *self._momentum
        return b"".join(x.astype(FLOAT, copy=False).data for x in arrays)

    def load(self, body: Body) -> None:
        numbers, count = np.frombuffer(body, FLOAT), sum(self._sizes)
        momentum = numbers[count:] if numbers.size > count else np.zeros(count, FLOAT)
        ends = np.cumsum(self._sizes)[:-1]
        self.params = np.split(numbers[:count], ends)
        self._momentum = np.split(momentum, ends)

    def compress(
        self, leaves: Iterable[np.ndarray], residuals: Sequence[np.ndarray] | None
    ) -> tuple[bytes, float, list[np.ndarray]]:
        """Returns the body of a change, its squared norm, and the new residuals.

        As in `dj.average_parameters`, the change is the common model, in the dtype of
        a leaf, minus that leaf. None stands for residuals of 0.
        """
        parts, squared_norm, remaining = [], 0.0, []
        for i, leaf in enumerate(leaves):
            with np.errstate(all="ignore"):  # the leaf may have diverged
                start = self.params[i].astype(leaf.dtype).astype(np.float32)
                change = start - leaf.ravel().astype(np.float32)
            residual = np.zeros_like(change) if residuals is None else residuals[i]
            with _on_host():
                result = jax.device_get(_compress(change, residual))
            (planes, magnitudes), residual, norm = result
            parts += [planes.tobytes(), magnitudes.astype(FLOAT).tobytes()]
            squared_norm += float(norm)
            remaining.append(residual)
        return b"".join(parts), squared_norm, remaining

    def _split(self, body: Body) -> list[tuple[np.ndarray, np.ndarray]]:
        """Returns the payload of each leaf."""
        payloads, offset = [], 0
        for likes in self._payloads:
            arrays = []
            for like, dtype in zip(likes, (np.dtype("u1"), FLOAT), strict=True):
                flat = np.frombuffer(body, dtype, like.size, offset)
                arrays.append(flat.reshape(like.shape))
                offset += flat.nbytes
            payloads.append(tuple(arrays))
        return payloads

    def is_finite(self, body: Body) -> bool:
        return all(np.isfinite(magnitudes).all() for _, magnitudes in self._split(body))

    def apply(self, changes: Sequence[tuple[Change, Body]], step: int) -> None:
        changes = [(change, body) for change, body in changes if change.weight > 0]
        if not changes:
            return
        total = sum(change.weight for change, _ in changes)
        shares = [change.weight / total for change, _ in changes]
        payloads = [self._split(body) for _, body in changes]
        pairs = zip(shares, changes, strict=True)
        spread = sum(share * change.squared_norm for share, (change, _) in pairs)

        def mean_of(i: int) -> jax.Array:
            mean = jnp.zeros(self._sizes[i], jnp.float32)
            for share, payload in zip(shares, payloads, strict=True):
                mean = _add(mean, payload[i], share)
            return mean

        period, num_steps = self._settings["period"], self._settings["num_steps"]
        remaining = None if num_steps is None else float((num_steps - step) // period)
        leaves = range(len(self._sizes))
        with _on_host():
            # Decoding twice saves the memory of one model.
            squared_norm = sum(float(jnp.sum(mean_of(i) ** 2)) for i in leaves)
            agreement = squared_norm / spread if spread else 0.0
            for i in leaves:
                outer_step = mean_of(i)
                if self._settings["outer"] == "adaptive":
                    outer_step, momentum = _extrapolate(
                        outer_step,
                        self._momentum[i],
                        self.params[i],
                        agreement=np.float32(agreement),
                        num_workers=np.float32(len(changes)),
                        beta=np.float32(outer_momentum(period)),
                        remaining=remaining,
                    )
                    self._momentum[i] = np.asarray(momentum)
                self.params[i] = self.params[i] - np.asarray(outer_step)
