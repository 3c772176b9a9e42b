"""Errors about names and arguments of version 0.1 keep their types."""

import inspect

import jax.numpy as jnp
import optax
import pytest

import decentral_jax as dj

RING = dj.topology.ring(4)


class OldCompressor(dj.compression.Compressor):
    def compress(self, key, x):
        return x

    def decompress(self, key, payload, like):
        return payload


@pytest.mark.parametrize(
    ("module", "name", "remedy"),
    [
        (dj, "takes_part", "dj.sample_active"),
        (dj, "collectives", "dj.worker_index"),
        (dj.transforms, "ErrorFeedbackState", "dj.ResidualState"),
        (dj.Workers(4), "everywhere", "replicated"),
    ],
)
def test_names(module, name, remedy):
    with pytest.raises(AttributeError, match=f"no attribute '{name}': use {remedy}"):
        getattr(module, name)


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: dj.d_psgd(0.1, RING, momentum=0.9), "'momentum'"),
        (lambda: dj.d_psgd(None, RING, base=optax.sgd(0.1)), "'base'"),
        (lambda: dj.diloco(0.1, period=2, outer_rate=0.7), "'outer_rate'"),
        (lambda: dj.exact_phases(inner=optax.sgd(0.1), topology=RING), "'inner'"),
        (lambda: dj.ef_sgd(0.1, OldCompressor()), "subclass dj.compression.Codec"),
    ],
)
def test_arguments(call, words):
    with pytest.raises(TypeError) as raised:
        call()
    assert words in str(raised.value)


def test_arguments_that_are_in_use_pass():
    dj.slowmo(optax.sgd(0.1, momentum=0.9), period=2, learning_rate=0.1)
    tx = dj.qg_dsgdm(learning_rate=0.1, topology=RING, momentum=0.8)
    assert tx.init(jnp.zeros(2)) is not None


def test_editors_find_the_source_of_an_algorithm():
    assert inspect.getsourcefile(dj.detag).endswith("_detag.py")
