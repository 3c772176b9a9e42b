"""What the adapters for trainers of nnx models share."""

import optax
from flax import nnx

from decentral_jax.sites.trainers._nnx import guest_for


def test_trained_variables_that_do_not_travel_are_named(tmp_path, caplog):
    model = nnx.LoRALinear(2, 2, lora_rank=1, rngs=nnx.Rngs(0))
    options = {"num_steps": 10, "period": 5}
    guest_for(model, optax.sgd(0.1), nnx.LoRAParam, tmp_path, options)
    assert not caplog.messages
    _, kinds = guest_for(model, optax.sgd(0.1), nnx.Param, tmp_path, options)
    assert kinds == (nnx.LoRAParam,)
    (message,) = caplog.messages
    assert "also updates ['bias'].value and 1 other array" in message
