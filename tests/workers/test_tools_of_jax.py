"""JAX's tools do the same through `Workers.spmd` and `dj.in_turns` as through `jit`.

Each row is a function of a map, which turns one worker's function into that of two. Its
result with our maps must be the one with plain JAX.
"""

import contextlib
import traceback

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.experimental import checkify
from jax.experimental import pallas as pl

import decentral_jax as dj
from decentral_jax._jaxpr_analysis import jaxprs

pytestmark = pytest.mark.usefixtures("standard_promotion")
X = np.arange(1, 17, dtype="float32").reshape(2, 8)


def plain(fn, around=lambda fn: fn, **options):
    return jax.jit(jax.vmap(around(fn)), **options)


def ours(devices, wrap):
    def mapped(fn, around=lambda fn: fn, **options):
        workers = dj.Workers(2, jax.devices()[:devices])
        return workers.spmd(around(wrap(fn)), **options)

    return mapped


COLUMNS = {
    "spmd": ours(2, lambda fn: fn),
    "spmd on one device": ours(1, lambda fn: fn),
    "in_turns": ours(2, dj.in_turns),
    "in_turns on one device": ours(1, dj.in_turns),
}


def convolution(x):
    images = x.reshape(1, 1, 2, 4)
    return jax.lax.conv(images, jnp.ones((1, 1, 3, 3)), (1, 1), "SAME").sum()


def debug_nans(mapped):
    with jax.debug_nans():
        results = mapped(jnp.log)(X)
        # JAX 0.12 fails in its own search for the line under a vmap with a name.
        with pytest.raises((FloatingPointError, RecursionError)):
            jax.block_until_ready(mapped(lambda x: jnp.log(x))(-X))
    return results


def disable_jit(mapped):
    with jax.disable_jit():
        return mapped(jax.grad(convolution))(X)


def leak_checker(mapped):
    with jax.checking_leaks():
        return mapped(jax.grad(convolution))(X)


def checkify_floats(mapped):
    step = mapped(jnp.log, lambda fn: checkify.checkify(fn, checkify.float_checks))
    return ["nan generated" in (step(x)[0].get() or "") for x in (X, -X)]


def checkify_own_checks(mapped):
    def positive(x):
        checkify.check((x > 0).all(), "not positive")
        return 2 * x

    step = mapped(positive, checkify.checkify)
    return ["not positive" in (step(x)[0].get() or "") for x in (X, -X)], step(X)[1]


def transfer_guard(mapped):
    step = mapped(jnp.sin)
    x = step(X)
    with jax.transfer_guard("disallow"):
        return step(x)


def export(mapped):
    step = mapped(jnp.sin)
    x = step(X)
    return jax.export.export(step)(x).call(x)


def doubled(x):
    def kernel(x_ref, out_ref):
        out_ref[...] = 2 * x_ref[...]

    result = jax.ShapeDtypeStruct(x.shape, x.dtype)
    return pl.pallas_call(kernel, result, interpret=True)(x)


def pallas(mapped):
    return mapped(doubled)(X)


def references(mapped):
    def through_a_reference(x):
        total = jax.new_ref(x)
        total[1:] += x[:-1]
        return total[...]

    return mapped(through_a_reference)(X)


def custom_vjp(mapped):
    identity = jax.custom_vjp(lambda x: x)
    identity.defvjp(lambda x: (x, x), lambda x, cotangent: (x * cotangent,))
    return mapped(jax.grad(lambda x: identity(x).sum()))(X)


def callbacks(mapped):
    seen = []

    def with_callbacks(x):
        jax.debug.callback(lambda first: seen.append(float(first)), x[0])
        return jax.pure_callback(np.sqrt, x, x, vmap_method="sequential")

    results = jax.block_until_ready(mapped(with_callbacks)(X))
    jax.effects_barrier()
    return results, sorted(seen)


def donated(**option):
    def row(mapped):
        step, same = mapped(lambda x, y: x + y, **option), mapped(lambda x: x + 0)
        x, y = same(X), same(X)
        return step(x, y), x.is_deleted(), y.is_deleted()

    return row


ROWS = {
    row.__name__: row
    for row in (
        *(debug_nans, disable_jit, leak_checker, checkify_floats, checkify_own_checks),
        *(transfer_guard, export, pallas, references, custom_vjp, callbacks),
    )
}
ROWS["donated by number"] = donated(donate_argnums=1)
ROWS["donated by name"] = donated(donate_argnames="y")


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "column",
    [
        "spmd",
        pytest.param("spmd on one device", marks=pytest.mark.slow),
        pytest.param("in_turns on one device", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("row", ROWS)
def test_a_tool_does_what_it_does_in_plain_jax(row, column):
    found, expected = (jax.device_get(ROWS[row](x)) for x in (COLUMNS[column], plain))
    chex.assert_trees_all_close(found, expected, rtol=1e-6)


@pytest.mark.parametrize("column", COLUMNS)
@pytest.mark.parametrize("option", [{"static_argnums": 1}, {"static_argnames": "how"}])
def test_static_arguments_go_by_number_and_by_name(option, column):
    def step(x, how):
        return getattr(jnp, how)(x)

    mapped, jitted = COLUMNS[column](step, **option), jax.jit(step, **option)
    np.testing.assert_allclose(mapped(X, "sin"), jitted(X, "sin"))
    np.testing.assert_allclose(mapped(X, how="cos"), jitted(X, how="cos"))


def test_a_keyword_can_be_donated():
    workers = dj.Workers(2)
    step = workers.spmd(lambda x, *, y: (x + 1, y + 1), 0, donate_argnames="y")
    x, y = workers.shard((X, X + 1))
    step(x=x, y=y)
    assert x.is_deleted()
    assert y.is_deleted()


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ({"donate_argnames": "z"}, r"donate_argnames must name .*\['x'\]"),
        ({"static_argnums": 1}, r"static_argnums must be positions .*\['x'\]"),
    ],
)
def test_an_argument_that_does_not_exist_is_refused(option, message):
    with pytest.raises(ValueError, match=message):
        dj.Workers(2).spmd(lambda x: x, **option)


@pytest.mark.parametrize("column", ["spmd", "in_turns"])
def test_debug_nans_shows_the_line(column):
    def step(x):
        return jnp.log(x) + 1

    with jax.debug_nans(), pytest.raises(FloatingPointError) as caught:
        COLUMNS[column](step)(-X)
    assert "jnp.log(x)" in "".join(traceback.format_exception(caught.value))


@pytest.mark.medium
def test_the_model_to_evaluate_needs_no_implicit_transfer():
    workers, tx = dj.Workers(2), dj.apam(0.1, dj.traces.round_robin(2, 10))
    state = workers.replicate((X[0], tx.init(X[0])))
    _, opt_state = workers.spmd(lambda x, state: tx.update(x, state, x))(*state)
    with jax.transfer_guard("disallow"):
        assert workers.model(opt_state, state[0]).shape == (8,)


@contextlib.contextmanager
def next_defaults():
    """Turns on the flags that JAX will enable, as far as this version has them."""
    flags = "jax_remat3", "jax_custom_vjp3", "jax_custom_jvp3"
    before = {x: jax.config.values[x] for x in flags if x in jax.config.values}
    for name in before:
        jax.config.update(name, True)
    try:
        yield
    finally:
        for name, value in before.items():
            jax.config.update(name, value)


def mix(x):
    return dj.mix(x, dj.topology.ring(4))


def with_own_derivative(x):
    mixed = jax.custom_vjp(mix)
    mixed.defvjp(lambda x: (mix(x), None), lambda _, cotangent: (cotangent,))
    return mixed(x)


@pytest.mark.parametrize("mode", [contextlib.nullcontext, next_defaults])
@pytest.mark.parametrize(
    "step",
    [lambda x: mix(doubled(x)), lambda x: jax.checkpoint(mix)(x), with_own_derivative],
    ids=["kernel", "remat", "custom_vjp"],
)
def test_bytes_are_counted_around_and_inside_what_jax_adds(step, mode):
    with mode():
        cost = dj.communication_cost(lambda x: step(x), X[0], axis_sizes={"workers": 4})
    assert (cost.bytes_sent, cost.is_exact) == (64, True)


@pytest.mark.medium
def test_nothing_needs_the_attribute_that_jax_will_delete(monkeypatch):
    """JAX's own code still reads `Jaxpr.jaxpr`, so only the library loses it here."""
    program = jax.make_jaxpr(jnp.sin)(1.0)
    if jaxprs.opened(program)[0] is not program:
        pytest.skip("this version of JAX has a class for closed programs")

    def jaxpr(self):
        caller = traceback.extract_stack(limit=2)[0].filename
        if caller.startswith(dj.__path__[0]):
            raise AttributeError("jaxpr")
        return self

    monkeypatch.setattr(type(program), "jaxpr", property(jaxpr))
    workers, tx = dj.Workers(2), dj.local_sgd(0.1, period=2)

    def step(x, state):
        gradient = dj.in_turns(jax.grad(convolution), active=True)(x)
        return jax.lax.scan(lambda s, _: tx.update(gradient, s, x)[::-1], state, x)

    mapped, state = (
        workers.spmd(step, specialize=True),
        workers.replicate(tx.init(X[0])),
    )
    assert mapped(X, state)[1].shape == (2, 8, 8)
    assert dj.communication_cost(mapped, X, state).bytes_sent
