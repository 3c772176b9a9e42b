"""The common model of a run, its outer step, and a site's own change.

All arrays are float32 on the host, and the CPU works on one piece at a time, so that a
site needs no memory on its accelerators. The codec and the outer step are those of
`dj.send_less`.
"""

import contextlib
import functools
import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax.algorithms._send_less import CODEC, outer_momentum
from decentral_jax.sites._files import Body, Change
from decentral_jax.sites._layout import SECTION, Layout, Piece
from decentral_jax.sites._scratch import Scratch
from decentral_jax.sites._transfers import Sections
from decentral_jax.transforms._adaptive_momentum import (
    clip_agreement,
    extrapolate,
    projection_sums,
)

FLOAT = np.dtype("<f4")
# The share of the steps during an exchange that is added to its result. They partly
# repeat what the exchange brings: keeping all or none costs more loss.
KEPT = 0.5

Payload = tuple[np.ndarray, np.ndarray]  # bit planes and magnitudes of a piece
Means = Iterable[jax.Array | np.ndarray]  # the pieces of the mean change


def _cpu() -> Any:
    try:
        return jax.local_devices(backend="cpu")[0]
    except RuntimeError as error:
        raise RuntimeError(
            "sites compress on the CPU, which JAX may not use here: add it to "
            "JAX_PLATFORMS, as in JAX_PLATFORMS=cuda,cpu."
        ) from error


@contextlib.contextmanager
def _on_host() -> Iterator[None]:
    """Computes on the CPU, also where the user has set a mesh or a transfer guard."""
    with jax.set_mesh(None), jax.default_device(_cpu()), jax.transfer_guard("allow"):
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
def _add(total: jax.Array, payload: Any, share: jax.Array) -> jax.Array:
    return total + share * _decode(payload, total.size)


@jax.jit
def _sums(mean: jax.Array, params: jax.Array) -> jax.Array:
    """Returns `projection_sums`, and the squared norm of the mean."""
    return jnp.append(projection_sums(mean, params), jnp.sum(mean**2))


_extrapolate = jax.jit(extrapolate)


def _divide(flat: np.ndarray, pieces: Sequence[Piece]) -> list[np.ndarray]:
    """Returns views of successive pieces, given all their entries."""
    return [flat[x.start - pieces[0].start :][: x.size] for x in pieces]


def _shares(changes: Sequence[Change]) -> list[float]:
    total = sum(change.weight for change in changes)
    return [change.weight / (total or 1) for change in changes]


class CommonModel:
    """The state that all sites share; see `_log.Model`.

    Args:
      settings: The fields of the manifest.
    """

    def __init__(self, settings: dict[str, Any]):
        _cpu()  # raises now, and not after a period of training
        self._settings = settings
        self._leaves = list(settings["leaves"].values())
        self.layout = Layout([math.prod(x["shape"]) for x in self._leaves])
        self.part_bytes = self.layout.part_bytes
        self.merged_bytes = self.layout.merged_bytes
        self.section_bytes = FLOAT.itemsize * SECTION
        self._params = np.zeros(self.layout.size, FLOAT)
        self._momentum = np.zeros(self.layout.size, FLOAT)

    def leaf(self, number: int) -> np.ndarray:
        """Returns a copy of a leaf, with its own shape and dtype."""
        like = self._leaves[number]
        flat = self._params[self.layout.leaves[number]]
        return flat.reshape(like["shape"]).astype(jnp.dtype(like["dtype"]))

    def set_leaf(self, number: int, leaf: np.ndarray) -> None:
        self._params[self.layout.leaves[number]] = leaf.ravel()

    def rounded(self, piece: Piece) -> np.ndarray:
        """Returns a piece as sites start from it: rounded to the dtype of its leaf."""
        dtype = jnp.dtype(self._leaves[piece.leaf]["dtype"])
        entries = self._params[piece.entries]
        return entries.astype(dtype, copy=False).astype(FLOAT, copy=False)

    def new_sections(self) -> Sections:
        return Scratch()

    def dump(self, *, momentum: bool = True) -> Sections:
        sections = Scratch()
        for number, section in enumerate(self._sections(momentum)):
            sections[number] = section.data
        return sections

    def load(self, sections: Sections) -> None:
        has_momentum = len(sections) > len(self.layout.sections)
        for number, section in enumerate(self._sections(has_momentum)):
            section[:] = np.frombuffer(sections[number], FLOAT)

    def _sections(self, momentum: bool) -> list[np.ndarray]:
        arrays = [self._params, self._momentum] if momentum else [self._params]
        return [x[entries] for x in arrays for entries in self.layout.sections]

    def is_finite(self, part: int, body: Body) -> bool:
        return all(np.isfinite(x).all() for _, x in self._payloads(part, body))

    def _payloads(self, part: int, body: Body) -> list[Payload]:
        payloads, rest = [], np.frombuffer(body, np.uint8)
        for piece in self.layout.parts[part]:
            planes, magnitudes, rest = np.split(rest, [piece.plane_bytes, piece.nbytes])
            magnitudes = magnitudes.view(FLOAT).reshape(CODEC.bits, -1, 1)
            payloads.append((planes.reshape(CODEC.bits, -1), magnitudes))
        return payloads

    def _means(
        self, changes: Sequence[Change], part: int, bodies: Sequence[Body]
    ) -> Iterator[jax.Array]:
        """Yields the pieces of a part of the weighted mean of changes."""
        terms = [
            (np.float32(share), self._payloads(part, body))
            for share, body in zip(_shares(changes), bodies, strict=True)
            if share and body
        ]
        for k, piece in enumerate(self.layout.parts[part]):
            mean = jax.device_put(np.zeros(piece.size, FLOAT))
            for share, payloads in terms:
                mean = _add(mean, payloads[k], share)
            yield mean

    def merge(
        self, changes: Sequence[Change], part: int, bodies: Sequence[Body]
    ) -> bytes:
        with _on_host():
            means = map(np.asarray, self._means(changes, part, bodies))
            return b"".join(x.astype(jnp.bfloat16).tobytes() for x in means)

    def apply(
        self, changes: Sequence[Change], parts: Sequence[Sequence[Body]], step: int
    ) -> None:
        means = (self._means(changes, k, bodies) for k, bodies in enumerate(parts))
        self._step(changes, itertools.chain.from_iterable(means), step)

    def apply_merged(
        self, changes: Sequence[Change], parts: Sequence[Body], step: int
    ) -> None:
        means = (
            mean.astype(FLOAT)
            for pieces, body in zip(self.layout.parts, parts, strict=True)
            for mean in _divide(np.frombuffer(body, jnp.bfloat16), pieces)
        )
        self._step(changes, means, step)

    def _step(self, changes: Sequence[Change], means: Means, step: int) -> None:
        """Takes the outer step."""
        if not any(change.weight for change in changes):
            return
        is_plain = self._settings["outer"] == "average"
        with _on_host():
            steps = means if is_plain else self._lengthened(changes, means, step)
            for piece, outer_step in zip(self.layout.pieces, steps, strict=True):
                self._params[piece.entries] -= np.asarray(outer_step)

    def _lengthened(
        self, changes: Sequence[Change], means: Means, step: int
    ) -> Iterator[jax.Array]:
        """Yields the pieces of `dj.adaptive_momentum`, and updates the momentum."""
        sums = np.zeros((len(self._leaves), 3))
        kept = Scratch()
        for piece, mean in zip(self.layout.pieces, means, strict=True):
            kept[piece.number] = np.asarray(mean).data
            sums[piece.leaf] += np.asarray(_sums(mean, self._params[piece.entries]))
        pairs = zip(_shares(changes), changes, strict=True)
        spread = sum(share * change.squared_norm for share, change in pairs)
        agreement = jnp.float32(sums[:, 2].sum() / spread if spread else 0.0)
        agreement = clip_agreement(agreement, sum(x.weight > 0 for x in changes))
        period, num_steps = self._settings["period"], self._settings["num_steps"]
        remaining = None if num_steps is None else float((num_steps - step) // period)
        rule = agreement, np.float32(outer_momentum(period)), remaining
        for piece in self.layout.pieces:
            mean = np.frombuffer(kept[piece.number], FLOAT)
            state = self._momentum[piece.entries], self._params[piece.entries]
            of_leaf = sums[piece.leaf, :2].astype(FLOAT)
            outer_step, momentum = _extrapolate(mean, *state, of_leaf, *rule)
            self._momentum[piece.entries] = momentum
            yield outer_step


class OwnChange:
    """What a site has sent, and what compression has held back, on its disk."""

    def __init__(self, model: CommonModel):
        self._model = model
        # All by the numbers of the pieces.
        self._sent = Scratch()  # the parameters
        self._residuals = Scratch()  # empty while they are 0
        self._next_residuals = Scratch()

    def set_leaf(self, number: int, leaf: np.ndarray) -> None:
        """Notes a leaf of the parameters to send."""
        pieces = self._model.layout.pieces_of_leaf[number]
        for piece, entries in zip(pieces, _divide(leaf.ravel(), pieces), strict=True):
            self._sent[piece.number] = entries.astype(FLOAT, copy=False).data

    def compress(self, part: int) -> tuple[bytes, float]:
        """Returns a part of the change, and its squared norm before compression."""
        contents, squared_norm = [], 0.0
        for piece in self._model.layout.parts[part]:
            change = self._difference(piece)
            residual = np.zeros_like(change)
            if len(self._residuals):
                residual = np.frombuffer(self._residuals[piece.number], FLOAT)
            with _on_host():
                payload, residual, norm = jax.device_get(_compress(change, residual))
            contents += [array.tobytes() for array in payload]
            self._next_residuals[piece.number] = residual.data
            squared_norm += float(norm)
        return b"".join(contents), squared_norm

    def accept(self) -> None:
        """Notes that the change has counted. Otherwise, the old residuals stay."""
        self._residuals, self._next_residuals = self._next_residuals, self._residuals

    def correction(self, number: int) -> np.ndarray:
        """Returns what to add to `KEPT` times a leaf that has moved since it was sent.

        The sum is the present common model, plus that share of the move.
        """
        pieces = self._model.layout.pieces_of_leaf[number]
        leaf = np.empty(sum(piece.size for piece in pieces), FLOAT)
        for piece, entries in zip(pieces, _divide(leaf, pieces), strict=True):
            entries[:] = self._difference(piece, KEPT)
        return leaf

    def _difference(self, piece: Piece, share: float = 1.0) -> np.ndarray:
        """Returns the common model minus a share of what was sent."""
        sent = np.frombuffer(self._sent[piece.number], FLOAT)
        with np.errstate(all="ignore"):  # the site may have diverged
            return self._model.rounded(piece) - share * sent
