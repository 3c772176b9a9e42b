"""Bad inputs of local updates, hubs and push-sum; see `test_bad_inputs`."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax

import decentral_jax as dj
from tests.support.layouts import nested_vmap

T = dj.topology
RING = T.ring(4)
SGD = optax.sgd(0.1)
QUARTERS = [[0.125, 0.125]] * 4


def mll(**changed):
    """Returns a call that builds `mll_sgd` with some valid arguments replaced."""
    arguments = {"hub_topology": RING, "tau": 2, "q": 3, **changed}
    return lambda: dj.mll_sgd(0.1, **arguments)


def updated(tx, shape, params=True):
    """Returns a call that traces `init` and `update` over axes of the given shape."""
    x = jax.ShapeDtypeStruct((*shape.values(), 3), jnp.float32)

    def step(x):
        return tx().update(x, tx().init(x), x if params else None)

    return lambda: jax.eval_shape(nested_vmap(step, shape), x)


HUBS = {"hub": 4, "worker": 2}
ROWS = {
    "rate 0": (mll(rates=0.0), r"ValueError: rates | \(0, 1\] | got 0"),
    "rate 1.5": (mll(rates=[[0.5, 1.5]] * 4), r"ValueError: rates | \(0, 1\] | 1.5"),
    "rate -1": (mll(rates=-1), "ValueError: rates | got -1"),
    "rate nan": (mll(rates=float("nan")), "ValueError: rates | nan"),
    "rates a string": (mll(rates="fast"), "TypeError: rates | 'fast' | one entry"),
    "rates of another shape": (
        updated(mll(rates=[0.5] * 8), HUBS),
        r"ValueError: rates | \(4, 2\) | \(8,\)",
    ),
    "rates of fewer workers": (
        updated(lambda: dj.operating_rates(SGD, rates=[0.5, 1.0]), {"workers": 8}),
        r"ValueError: rates | \(8,\) | \(2,\)",
    ),
    "optimizer not called": (
        lambda: dj.operating_rates(optax.sgd, rates=0.5),
        "TypeError: optimizer | function sgd | call",
    ),
    "shares not 1": (
        mll(shares=[[0.2, 0.2]] * 4),
        "ValueError: shares | sum to 1 | 1.6 | divide",
    ),
    "share negative": (
        mll(shares=[[0.5, -0.25]] * 4),
        "ValueError: shares | negative | -0.25",
    ),
    "share nan": (mll(shares=[[np.nan, 0.1]] * 4), "ValueError: shares | nan"),
    "hub without data": (
        mll(shares=[[0.25, 0.25], [0.25, 0.25], [0, 0], [0, 0]]),
        "ValueError: shares | hub 2 | leave",
    ),
    "shares of fewer hubs": (
        mll(shares=[[0.5, 0.5]]),
        r"ValueError: shares | 4 rows | \(1, 2\)",
    ),
    "shares flat": (mll(shares=[0.125] * 8), r"ValueError: shares | \(8,\) | rows"),
    "shares of more workers": (
        updated(mll(shares=[[0.125, 0.125, 0.0]] * 4), HUBS),
        r"ValueError: shares | \(4, 2\) | \(4, 3\)",
    ),
    "tau 0": (mll(tau=0), "ValueError: tau | 0 | >= 1"),
    "tau 1.5": (mll(tau=1.5), "TypeError: tau | 1.5 | >= 1"),
    "q 0": (mll(q=0), "ValueError: q must | 0 | >= 1"),
    "hub topology of the wrong size": (
        updated(mll(hub_topology=T.ring(5)), HUBS),
        r"ValueError: topology | 'hub' | 4 | ring\(5\)",
    ),
    "hub topology a matrix": (
        mll(hub_topology=np.eye(4)),
        "TypeError: topology | array | from_matrix",
    ),
    "hub topology directed, with uneven shares": (
        updated(
            mll(hub_topology=T.exponential(5), shares=[[0.3], [0.4], *[[0.1]] * 3]),
            {"hub": 5, "worker": 1},
        ),
        "ValueError: topology | exponential | symmetric",
    ),
    "one axis twice": (mll(worker_axis="hub"), "ValueError: axis_name | repeat"),
    "mtgc with tau 0": (lambda: dj.mtgc(0.1, tau=0, q=1), "ValueError: tau | 0"),
    "mtgc with q 1.5": (lambda: dj.mtgc(0.1, tau=1, q=1.5), "TypeError: q | 1.5"),
    "no hubs": (
        lambda: dj.hl_sgd(0.1, 0, tau=1, q=1),
        "ValueError: num_hubs must | 0 | >= 1",
    ),
    "period 0": (lambda: dj.local_sgd(0.1, period=0), "ValueError: period | 0"),
    "period 2.5": (
        lambda: dj.slowmo(optax.sgd(0.1, momentum=0.9), period=2.5),
        "TypeError: period | 2.5",
    ),
    "fragments above the period": (
        lambda: dj.diloco(optax.adamw(0.1), period=2, fragments=3),
        "ValueError: fragments | period=2 | 3",
    ),
    "fragments above the rows": (
        updated(
            lambda: dj.diloco(optax.adamw(0.1), period=9, fragments=9), {"workers": 8}
        ),
        "ValueError: fragments | rows | 9 | smaller number",
    ),
    "topology and exchange": (
        lambda: dj.diloco(
            0.1,
            period=4,
            topology=dj.topology.ring(8),
            exchange=dj.error_feedback(dj.compression.sign()),
        ),
        r"ValueError: topology | ring\(8\) | exchange | leave one of them out",
    ),
    "delay beyond the next fragment": (
        lambda: dj.diloco(optax.adamw(0.1), period=9, fragments=3, delay=3),
        "ValueError: delay | got 3 | below period // fragments = 3",
    ),
    "blend above 1": (
        lambda: dj.diloco(optax.adamw(0.1), period=9, blend=2),
        "ValueError: blend | 2 | range",
    ),
    "compressor as an exchange": (
        lambda: dj.diloco(0.1, period=9, exchange=dj.compression.sign()),
        "TypeError: exchange | Sign | error_feedback",
    ),
    "exchange and wire_dtype": (
        lambda: dj.diloco(
            0.1, period=9, exchange=dj.average_gradients(), wire_dtype="bfloat16"
        ),
        "ValueError: wire_dtype | 'bfloat16' | exchange | leave one of them out",
    ),
    "fragments 0": (
        lambda: dj.diloco(optax.adamw(0.1), period=9, fragments=0),
        "ValueError: fragments",
    ),
    "slow momentum 1": (
        lambda: dj.slowmo(optax.sgd(0.1, momentum=0.9), period=2, slow_momentum=1.0),
        "ValueError: slow_momentum | 1.0",
    ),
    "slow rate -1": (
        lambda: dj.slowmo(optax.sgd(0.1, momentum=0.9), period=2, slow_rate=-1.0),
        "ValueError: slow_rate | -1.0",
    ),
    "outer not called": (
        lambda: dj.diloco(0.1, period=2, outer=optax.sgd),
        "TypeError: outer | function sgd | call",
    ),
    "learning rate beside a learning rate": (
        lambda: dj.slowmo(0.1, period=2, learning_rate=0.1),
        "ValueError: learning_rate=0.1 | leave it out",
    ),
    "quasi-global momentum 1": (
        lambda: dj.qg_dsgdm(0.1, RING, momentum=1.0),
        "ValueError: momentum | 1.0",
    ),
    "quasi-global factor 2": (
        lambda: dj.qg_dsgdm(0.1, RING, factor=2.0),
        "ValueError: factor | 2.0",
    ),
    "push-sum with rows only": (
        lambda: dj.sgp(0.1, T.from_matrix([[0.5, 0.5], [0.2, 0.8]])),
        "ValueError: topology | columns | push",
    ),
    "reweighted, a share of 0": (
        lambda: T.reweighted(RING, [1, 1, 1, 0]),
        r"ValueError: shares | 4 positive | \[1, 1, 1, 0\]",
    ),
    "reweighted, too few": (
        lambda: T.reweighted(RING, [1, 2]),
        r"ValueError: shares | 4 positive | \[1, 2\]",
    ),
    "push weights of no graph": (
        lambda: T.from_graph(RING.matrix, weights="push"),
        "TypeError: graph | ndarray | from_matrix",
    ),
}


def reshaped(tx, shape):
    """Returns a call that traces `update` with updates that lack an entry."""
    x = jax.ShapeDtypeStruct((*shape.values(), 3), jnp.float32)
    return lambda: jax.eval_shape(
        nested_vmap(lambda x: tx.update(x[:2], tx.init(x), x), shape), x
    )


COLUMNS = T.Topology([[0.9, 0.5], [0.1, 0.5]], "columns")
ROWS |= {
    "hub topology not doubly stochastic": (
        mll(hub_topology=COLUMNS),
        "ValueError: topology | doubly stochastic | columns",
    ),
    "quasi-global momentum on columns": (
        lambda: dj.qg_dsgdm(0.1, COLUMNS),
        "ValueError: topology | doubly stochastic | columns",
    ),
    "quasi-global rate -1": (
        lambda: dj.qg_dsgdm(-1.0, RING),
        "ValueError: learning_rate | -1.0",
    ),
    "seed of the operating workers": (mll(seed=-1), "ValueError: seed | -1 | >= 0"),
    "reweighted, a share of inf": (
        lambda: T.reweighted(RING, [1, 1, 1, np.inf]),
        "ValueError: shares | 4 positive | inf",
    ),
    "reweighted schedule": (
        lambda: T.reweighted(T.one_peer_exponential(4), [1, 2, 3, 4]),
        "TypeError: topology | schedule | static",
    ),
    "rates' axis": (
        lambda: dj.operating_rates(SGD, rates=0.5, axis_name=["a"]),
        "TypeError: axis_name | 'a' | string",
    ),
    "quasi-global axis": (
        lambda: dj.qg_dsgdm(0.1, RING, axis_name=["a"]),
        "TypeError: axis_name | 'a' | string",
    ),
}


def send_less(**changed):
    """Returns a call that builds `send_less` with some valid arguments replaced."""
    return partial(dj.send_less, 0.1, **{"ratio": 30, "num_steps": 100, **changed})


def streaming(**changed):
    """Returns a call that builds `stream_changes` with some arguments replaced."""
    return partial(dj.stream_changes, **{"period": 6, "fragments": 2, **changed})


def given(tx, **extra_args):
    """Returns a call that traces `update` with extra arguments."""
    x = jax.ShapeDtypeStruct((4, 3), jnp.float32)
    return lambda: jax.eval_shape(
        nested_vmap(lambda x: tx.update(x, tx.init(x), x, **extra_args), 4), x
    )


MEAN = dj.average_gradients()
SIGN = dj.compression.sign()
ROWS |= {
    "send_less, ratio 0.5": (send_less(ratio=0.5), "ValueError: ratio | 0.5"),
    "send_less, ratio inf": (send_less(ratio=np.inf), "ValueError: ratio | inf"),
    "send_less, ratio nan": (send_less(ratio=np.nan), "ValueError: ratio | nan"),
    "send_less, ratio a string": (send_less(ratio="30"), "TypeError: ratio | '30'"),
    "send_less, no steps": (send_less(num_steps=0), "ValueError: num_steps | 0 | >= 1"),
    "send_less, 1e4 steps": (send_less(num_steps=1e4), "TypeError: num_steps | 10000"),
    "send_less, different_data a word": (
        send_less(different_data="no"),
        "TypeError: different_data | 'no' | True or False",
    ),
    "send_less with a ratio beyond floats": (
        send_less(ratio=10**400),
        "ValueError: ratio | got inf | a number in that range",
    ),
    "send_less without an exchange": (
        updated(send_less(ratio=200, num_steps=10), {"workers": 4}),
        "ValueError: ratio=200 | 14 steps | num_steps=10 | at most 150",
    ),
    "send_less with missing workers": (
        given(send_less()(), active=True),
        "ValueError: active | average_parameters with exchange | without exchange",
    ),
    "send_less with weights of different data": (
        given(send_less(different_data=True)(), worker_weight=2.0),
        "ValueError: worker_weight | drift_correction",
    ),
    "send_less, streaming a word": (
        send_less(streaming="no"),
        "TypeError: streaming | 'no' | True or False",
    ),
    "send_less, streaming without params": (
        updated(send_less(streaming=True), {"workers": 4}, params=False),
        "ValueError: send_less needs params | None | update",
    ),
    "send_less, streaming for one step": (
        updated(send_less(streaming=True, num_steps=1), {"workers": 4}),
        "ValueError: ratio=30 | num_steps=1 | model: train longer",
    ),
    "send_less, streaming with weights of different data": (
        given(send_less(streaming=True, different_data=True)(), worker_weight=2.0),
        "ValueError: worker_weight | drift_correction",
    ),
    "send_less, an unknown outer step": (
        send_less(outer="average"),
        "ValueError: outer | 'average' | 'mean'",
    ),
    "send_less, a plain mean with streaming": (
        send_less(outer="mean", streaming=True),
        'ValueError: outer="mean" | streaming | leave out',
    ),
    "send_less, a plain mean without an exchange": (
        updated(send_less(outer="mean", ratio=200, num_steps=10), {"workers": 4}),
        "ValueError: ratio=200 | 14 steps | num_steps=10 | at most 150",
    ),
    "send_less, a plain mean without params": (
        updated(send_less(outer="mean"), {"workers": 4}, params=False),
        "ValueError: send_less needs params | None | update",
    ),
    "streaming, period 0": (streaming(period=0), "ValueError: period | 0"),
    "streaming, no fragments": (streaming(fragments=0), "ValueError: fragments | 0"),
    "streaming, uneven turns": (
        streaming(fragments=4),
        "ValueError: fragments | period=6 | got 4 | period=8",
    ),
    "streaming, delay 0": (streaming(delay=0), "ValueError: delay | 0 | >= 1"),
    "streaming, delay 4": (streaming(delay=4), "ValueError: delay | = 3 | got 4"),
    "streaming, 1e4 steps": (streaming(num_steps=1e4), "TypeError: num_steps | 10000"),
    "streaming, too few steps": (
        streaming(delay=2, num_steps=7),
        "ValueError: num_steps | = 8 | got 7 | shorter period",
    ),
    "streaming's axis": (streaming(axis_name=["a"]), "TypeError: axis_name | 'a'"),
    "streaming with missing workers": (
        given(streaming()(), active=True),
        "ValueError: active | stream_changes",
    ),
    "streaming with a weight per example": (
        given(streaming()(), worker_weight=np.ones(3)),
        r"ValueError: worker_weight | \(3,\) | sum over the batch",
    ),
    "adaptive momentum 1": (
        lambda: dj.adaptive_momentum(MEAN, momentum=1.0),
        "ValueError: momentum | 1.0",
    ),
    "adaptive momentum without exchanges": (
        lambda: dj.adaptive_momentum(MEAN, num_exchanges=0),
        "ValueError: num_exchanges | 0 | >= 1",
    ),
    "adaptive momentum of a compressor": (
        lambda: dj.adaptive_momentum(SIGN),
        "TypeError: exchange | Sign | error_feedback",
    ),
    "agreement of a constructor": (
        lambda: dj.measure_agreement(dj.average_gradients),
        "TypeError: exchange | function average_gradients",
    ),
    "agreement's axis": (
        lambda: dj.measure_agreement(MEAN, axis_name=["a"]),
        "TypeError: axis_name | 'a' | string",
    ),
    "drift correction, not called": (
        lambda: dj.drift_correction(dj.compression.sign, period=2),
        "TypeError: compressor | function sign | call",
    ),
    "drift correction, period 0": (
        lambda: dj.drift_correction(SIGN, period=0),
        "ValueError: period | 0",
    ),
    "drift correction, strength 2": (
        lambda: dj.drift_correction(SIGN, period=2, strength=2.0),
        "ValueError: strength | 2.0",
    ),
    "drift correction, seed -1": (
        lambda: dj.drift_correction(SIGN, period=2, seed=-1),
        "ValueError: seed | -1 | >= 0",
    ),
}
TRANSFORMATIONS = {
    "adaptive_momentum": (dj.adaptive_momentum(MEAN), {"workers": 4}),
    "average_parameters": (dj.average_parameters(period=2), {"workers": 4}),
    "multi_level": (dj.multi_level(RING, tau=2, q=3), HUBS),
    "push_sum": (dj.push_sum(RING), {"workers": 4}),
    "quasi_global_momentum": (dj.quasi_global_momentum(0.1, RING), {"workers": 4}),
    "stream_changes": (streaming()(), {"workers": 4}),
}
for name, (tx, shape) in TRANSFORMATIONS.items():
    ROWS |= {
        f"{name} without params": (
            updated(lambda tx=tx: tx, shape, params=False),
            f"ValueError: {name} needs params | None | update",
        ),
        f"{name} of no arrays": (partial(tx.init, {}), "ValueError: params | {}"),
        f"{name} of integers": (
            partial(tx.init, {"a": np.ones(3, int)}),
            r"TypeError: params | int(32|64) | \['a'\]",
        ),
        f"{name} of another shape": (
            reshaped(tx, shape),
            r"ValueError: updates | shapes | \(2,\)",
        ),
    }


def worker_adamw(**changed):
    """Returns a call that builds `worker_adamw` with some arguments replaced."""
    arguments = {"learning_rate": 0.1, "num_workers": 8, **changed}
    return partial(dj.worker_adamw, **arguments)


ROWS |= {
    f"worker_adamw, {name}={value!r}": (worker_adamw(**{name: value}), expected)
    for name, value, expected in (
        ("num_workers", 0, "ValueError: num_workers | 0 | >= 1"),
        ("num_workers", 8.0, "TypeError: num_workers | 8.0"),
        ("axis_name", 3, "TypeError: axis_name | 3 | string"),
        ("learning_rate", -1.0, "ValueError: learning_rate | -1.0"),
        ("weight_decay", "none", "TypeError: weight_decay | 'none'"),
        ("b1", 1.0, r"ValueError: b1 | \[0.0, 1.0\) | 1.0"),
        ("b2", -0.1, r"ValueError: b2 | \[0.0, 1.0\) | -0.1"),
        ("eps", -1.0, "ValueError: eps | -1.0"),
        ("eps_root", np.nan, "ValueError: eps_root | nan"),
        ("mu_dtype", "int8", "TypeError: mu_dtype | int8"),
        ("nesterov", "no", "TypeError: nesterov | 'no' | True or False"),
    )
}
