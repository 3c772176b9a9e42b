"""The messages of the flat rule in fragments do not wait for the gradient."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.extend.mlir import ir
from jax.interpreters import mlir

import decentral_jax as dj
from decentral_jax import launch
from decentral_jax._jaxpr_analysis.overlap import (
    CutStep,
    beside_gradient,
    mark_gradient,
)
from tests.support.paths import SUPPORT


@pytest.mark.slow
def test_cpu_hosts_send_while_they_compute(capfd, tmp_path, repository_on_path):
    """With two workers on each. The next test has one."""
    program = SUPPORT / "overlapping.py", tmp_path, 4
    ended = launch.run(
        [sys.executable, "-Werror::UserWarning", *map(str, program)], processes=2
    )
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    assert out.count("overlaps") == 2


@pytest.mark.slow
def test_the_messages_do_not_compute_the_model_again(capfd, repository_on_path):
    program = sys.executable, str(SUPPORT / "counting_layers.py")
    ended = launch.run([*program], processes=2)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    # One in the forward pass, and the one that `remat` asks for.
    assert out.count("2.0 evaluations") == 2, out


def marked(x, gradient=jnp.sin):
    grads = gradient(x)
    mark_gradient(grads)
    return grads + beside_gradient(lambda: dj.average(x))


def printed(x):
    jax.debug.print("{}", x)
    return 2 * x


def with_effect(x):
    return jax.lax.cond(x > 0, printed, jnp.sin, x)


STEPS = {
    "plain": (marked, True),
    "jitted": (jax.jit(marked), True),
    "averaged result": (lambda x: dj.average(marked(x)), True),
    "print": (lambda x: marked(x, jax.jit(printed)), True),
    "no marks": (dj.average, False),
    "gradient with messages": (lambda x: marked(x, dj.average), False),
    "gradient with effects": (lambda x: marked(x, with_effect), False),
    "two steps": (lambda x: marked(marked(x)), False),
    "loop": (lambda x: jax.lax.fori_loop(0, 2, lambda _, x: marked(x), x), False),
}


@pytest.mark.parametrize(("step", "can_overlap"), STEPS.values(), ids=STEPS)
def test_a_step_is_cut_only_if_its_parts_can_run_at_once(step, can_overlap):
    def in_parts(x):
        cut = CutStep(jax.make_jaxpr(step)(x), [x])
        assert cut.can_overlap == can_overlap
        return cut.rest([x], cut.messages([x]) | cut.gradient([x]))[0], step(x)

    np.testing.assert_allclose(*dj.Workers(2).spmd(in_parts)(np.float32([1, 2])), 1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("streaming", "ratio"), [(True, 20), (True, 200), (False, 20)])
def test_exported_messages_do_not_depend_on_the_gradient(streaming, ratio):
    """The flat rule without streaming shows that this test sees a dependence."""
    tx = dj.send_less(
        optax.sgd(0.1, 0.9),
        ratio=ratio,
        num_steps=99,
        outer="flat",
        streaming=streaming,
    )

    def step(params, state):
        updates, state = tx.update(jnp.tanh(params), state, params)
        return params + updates, state

    workers, params = dj.Workers(4), jnp.ones((96, 32))
    export = jax.export.export(jax.jit(workers.spmd(step)), platforms=["cuda", "tpu"])
    exported = export(*workers.replicate((params, tx.init(params))))
    with mlir.make_ir_context():
        waits = waiting_messages(ir.Module.parse(exported.mlir_module()))
    assert waits == [not streaming] * 2


def waiting_messages(module):
    """Returns for each collective whether it waits for a `tanh`."""
    functions = {ir.StringAttr(x.attributes["sym_name"]).value: x for x in module.body}
    found = []

    def visit(parent, late, is_late):
        """An operation with regions, or a call, waits for all of its operands."""
        has_late = False
        for op in (op for region in parent.regions for block in region for op in block):
            name = op.operation.name
            waits = is_late or name == "stablehlo.tanh" or reads(op, late)
            if name.startswith("stablehlo.all_"):
                found.append(waits)
            inner = (
                functions[op.attributes["callee"].value] if name == "func.call" else op
            )
            if visit(inner, late, waits) or waits:
                late = late | set(op.results)
                has_late = True
        return has_late

    def reads(op, late):
        inner = (x for region in op.regions for block in region for x in block)
        return not late.isdisjoint(op.operands) or any(reads(x, late) for x in inner)

    visit(functions["main"], set(), False)
    return found
