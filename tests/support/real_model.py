"""A small model with what real ones have, and the usual recipes that train it.

Each part has outputs of its own, which follow a teacher with noise. So all ways of
training have one optimum, and can be compared array by array.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

WORKERS, STEPS, BATCH = 4, 600, 8
WIDTH, ROWS, EXPERTS, RANK = 16, 64, 4, 2
# Every second row of the table is unused, and the last expert is idle.
USED_ROWS = np.arange(0, ROWS, 2)
# The size of the coefficients, whose rate is four orders below the others.
SMALL, SLOW = 1e-2, 1e-4
# The step in which the first worker's batch has a NaN.
BAD_STEP = 37

_rng = np.random.default_rng(0)


def _normal(*shape, size=1.0):
    return (size * _rng.normal(size=shape)).astype("float32")


START = {
    "table": _normal(ROWS, WIDTH, size=0.3),
    "experts": _normal(EXPERTS, WIDTH, WIDTH, size=0.1),
    "tied": _normal(WIDTH, 4, size=0.25),
    "adapter_in": _normal(WIDTH, RANK, size=0.25),
    "adapter_out": np.zeros((RANK, WIDTH), "float32"),
    "gate": np.zeros((), "float32"),
    "coefficients": np.full(3, SMALL, "float32"),
    "half": _normal(WIDTH, WIDTH, size=0.1).astype(jnp.bfloat16),
}
TEACHER = {
    "table": 2 * START["table"] + _normal(ROWS, WIDTH, size=0.3),
    "experts": 2 * START["experts"] + _normal(EXPERTS, WIDTH, WIDTH, size=0.1),
    "tied": START["tied"] + _normal(WIDTH, 4, size=0.15),
    "adapter_in": START["adapter_in"] + _normal(WIDTH, RANK, size=0.15),
    "adapter_out": _normal(RANK, WIDTH, size=0.25),
    "gate": np.float32(0.7),
    "coefficients": np.full(3, 1.5 * SMALL, "float32"),
    "half": _normal(WIDTH, WIDTH, size=0.25),
}
BATCHES = {
    "x": _normal(WORKERS, STEPS, BATCH, WIDTH),
    "row": _rng.choice(USED_ROWS, (WORKERS, STEPS, BATCH)),
    "expert": _rng.integers(EXPERTS - 1, size=(WORKERS, STEPS, BATCH)),
    "noise": _normal(WORKERS, STEPS, 7, BATCH, WIDTH, size=0.5),
}
BATCHES["x"][0, BAD_STEP, 0, 0] = np.nan


def _outputs(params, batch):
    x, tied = batch["x"], jnp.asarray(params["tied"])
    experts = jnp.asarray(params["experts"])[batch["expert"]]
    coefficients = jnp.pad(params["coefficients"], (0, WIDTH - 3))
    return jnp.stack(
        [
            jnp.asarray(params["table"])[batch["row"]],
            jnp.einsum("bi,bij->bj", x, experts),
            jnp.tanh(x @ tied) @ tied.T,
            x @ params["adapter_in"] @ params["adapter_out"],
            jnp.tanh(params["gate"]) * x / 4,
            coefficients / SMALL * x,
            x @ jnp.asarray(params["half"], "float32"),
        ]
    )


def loss(params, batch):
    errors = _outputs(params, batch) - _outputs(TEACHER, batch) - batch["noise"]
    return jnp.sum(errors**2) / (2 * BATCH)


def recipe(name):
    """Returns an optimizer with a guard against NaN, clipping, decay, and two rates."""

    def with_rate(factor):
        rate = optax.linear_schedule(factor * 0.01, 0.0, STEPS)
        return optax.adamw(rate, weight_decay=0.1, mask=decays)

    def decays(params):
        exempt = ("table", "experts") if name == "adamw without decay of tables" else ()
        return {key: key not in exempt for key in params}

    labels = {key: "slow" if key == "coefficients" else "usual" for key in START}
    rates = optax.partition({"usual": with_rate(1), "slow": with_rate(SLOW)}, labels)
    # The threshold is a little below the norm of the first gradients.
    return optax.apply_if_finite(optax.chain(optax.clip_by_global_norm(80), rates), 3)


def parts(params):
    """Returns the arrays in float64, with what no batch uses as arrays of its own."""
    arrays = jax.tree.map(lambda x: np.asarray(x, "float64"), params)
    table, experts = arrays["table"], arrays["experts"]
    return arrays | {
        "table": table[USED_ROWS],
        "unused rows": np.delete(table, USED_ROWS, 0),
        "experts": experts[:-1],
        "idle expert": experts[-1],
    }
