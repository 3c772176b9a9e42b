"""Provokes each error of `dj.planning` in a program, and then does what it says."""

import ast
import re
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax import launch, planning
from decentral_jax.planning import Network, _measuring, _network, _plan

# Adam mixes integers and floats.
pytestmark = pytest.mark.usefixtures("standard_promotion")

PARAMS = jax.ShapeDtypeStruct((1000,), "float32")
NETWORK = Network(1e6, num_workers=8)
OWN = {"local": dj.local_sgd(0.1, period=8)}
NO_LINK = np.array([[0, 0], [1e6, 0]])


def plan(params=PARAMS, network=NETWORK, compute=1.0, **options):
    return planning.plan(params, network, compute=compute, **options)


def measure(**options):
    return planning.measure(dj.Workers(jax.process_count()), **options)


def with_warm_up():
    """Returns an algorithm whose traffic does not repeat: it ends after three steps."""

    def update(updates, count, params=None):
        return jax.lax.cond(count < 3, dj.average, lambda x: x, updates), count + 1

    return {"warm-up": optax.GradientTransformation(lambda _: jnp.int32(0), update)}


# Case -> the call that fails, words of its remedy, and calls that follow the remedy.
ERRORS = {
    "no size": (
        lambda: Network(125e6),
        "Network(bandwidth=125e6, num_workers=8)",
        lambda: Network(bandwidth=125e6, num_workers=8),
    ),
    "other size": (
        lambda: Network(np.full((3, 3), 1e6), np.zeros((2, 2)), 4),
        "matrices of one shape without num_workers",
        lambda: Network(np.full((3, 3), 1e6), np.zeros((3, 3))),
    ),
    "no link": (
        lambda: Network(NO_LINK),
        "positive between all workers, got 0: correct the entries off the diagonal",
        lambda: Network(NO_LINK + NO_LINK.T),
    ),
    "negative latency": (
        lambda: Network(1e6, -np.ones((2, 2))),
        "at least 0 between all workers, got -1: correct the entries off the diagonal",
        lambda: Network(1e6, -np.eye(2)),
    ),
    "megabits": (
        lambda: Network(100, num_workers=8),
        "100 Mbit/s is 12.5e6",
        lambda: Network(12.5e6, num_workers=8),
    ),
    "no network": (
        lambda: plan(network=125e6),
        "dj.planning.Network(bandwidth=125e6, num_workers=8)",
        lambda: plan(network=Network(bandwidth=125e6, num_workers=8), algorithms=OWN),
    ),
    "negative time": (
        lambda: plan(compute=-1.0),
        "[0.0, inf), got -1.0: pass a number in that range",
        lambda: plan(compute=0.0, num_steps=8),
    ),
    "time as text": (
        lambda: plan(compute="0.2"),
        "pass a float",
        lambda: plan(compute=0.2, algorithms=OWN),
    ),
    "empty run": (
        lambda: plan(num_steps=0),
        "pass an int >= 1",
        lambda: plan(num_steps=1),
    ),
    "different data as text": (
        lambda: plan(different_data="no"),
        "True or False",
        lambda: plan(different_data=False, num_steps=8),
    ),
    "steps as a float": (
        lambda: plan(steps=1e2, algorithms=OWN),
        "pass an int >= 1",
        lambda: plan(steps=100, algorithms=OWN),
    ),
    "advice for own algorithms": (
        lambda: plan(algorithms=OWN, num_steps=8),
        "leave them out, or leave out the argument algorithms",
        lambda: plan(algorithms=OWN),
        lambda: plan(num_steps=8),
    ),
    **{
        name: (
            lambda wrong=wrong: plan(algorithms=wrong),
            '{"local": dj.local_sgd(0.1, period=8)}',
            lambda: plan(algorithms={"local": dj.local_sgd(0.1, period=8)}),
        )
        for name, wrong in {
            "no names": [*OWN.values()],
            "no algorithms": {},
            "a constructor": {"local": dj.local_sgd},
        }.items()
    },
    "no period": (
        lambda: plan(algorithms=with_warm_up()),
        "pass steps",
        lambda: plan(algorithms=with_warm_up(), steps=10),
    ),
    "several workers per process": (
        lambda: planning.measure(dj.Workers(8)),
        "dj.Workers(jax.process_count())",
        measure,
    ),
    "small messages": (
        lambda: measure(size=1),
        "pass an int >= 1024",
        lambda: measure(size=1024),
    ),
    "no repeats": (
        lambda: measure(repeats=0),
        "pass an int >= 1",
        lambda: measure(repeats=1),
    ),
}


@pytest.mark.parametrize("case", ERRORS)
def test_the_remedy_of_an_error_works(case):
    wrong, remedy, *followed = ERRORS[case]
    with pytest.raises((TypeError, ValueError), match=re.escape(remedy)):
        wrong()
    for call in followed:
        call()


@pytest.mark.slow
def test_every_error_has_a_case():
    """Those of the command are in `test_machine_remedies.py`."""
    files = [Path(str(module.__file__)) for module in (_measuring, _network, _plan)]
    unreached = {
        (file.name, node.lineno)
        for file in files
        for node in ast.walk(ast.parse(file.read_text("utf-8")))
        if isinstance(node, ast.Raise)
    }
    for wrong, *_ in ERRORS.values():
        with pytest.raises((TypeError, ValueError)) as caught:
            wrong()
        # Pytest counts lines from 0.
        unreached -= {(Path(x.path).name, x.lineno + 1) for x in caught.traceback}
    assert not unreached


HALVES = {"params": [jax.ShapeDtypeStruct((16, 4096, 22016), "float32")] * 2}
STACKED = {"params": jax.ShapeDtypeStruct((32, 4096, 22016), "float32")}
# JAX raises an OverflowError if the size of a leaf is no int32.
BY_SIZE = optax.stateless_with_tree_map(lambda x, _: x / x.size)
COUNTS = {"algorithms": OWN | {"count": BY_SIZE}}
TOP_K = {"algorithms": OWN | {"top-k": dj.ef_sgd(0.1, dj.compression.top_k(64))}}
PRODIGY = {"optimizer": optax.contrib.prodigy()}

# Case -> arguments, the row that is left out, words of the reason, and arguments that
# follow them.
LEFT_OUT = {
    "large leaf": (TOP_K | STACKED, "top-k", "split it into several", TOP_K | HALVES),
    "overflow": (COUNTS | STACKED, "count", "split it into several", COUNTS | HALVES),
    "optimizer": (
        PRODIGY,
        "send_less, ratio 30",
        "such as optax.adam(1e-3)",
        {"optimizer": optax.adam(1e-3)},
    ),
    "short run": (
        {"num_steps": 199},
        "send_less, ratio 200",
        "at least 200 steps",
        {"num_steps": 200},
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", LEFT_OUT)
def test_the_remedy_for_a_missing_row_works(case):
    options, name, remedy, followed = LEFT_OUT[case]
    without = plan(**options)
    reason = dict(without.left_out)[name]
    assert remedy in reason
    assert f"Left out: {name}\n  Reason: {reason}" in str(without)
    assert name not in [step.name for step in without]
    assert name in [step.name for step in plan(**followed)]


@pytest.mark.slow
def test_the_remedy_for_different_data_works():
    assert "pass different_data=True" in str(plan(num_steps=8))
    assert "assumes" not in str(plan(num_steps=8, different_data=True))


@pytest.mark.slow
def test_the_remedy_of_measure_works_between_processes(tmp_path, capfd):
    """Each process has two devices, so that one worker per device is refused."""
    program = tmp_path / "program.py"
    program.write_text(
        "import jax\n"
        "import decentral_jax as dj\n"
        "dj.initialize()\n"
        "try:\n"
        "    dj.planning.measure(dj.Workers())\n"
        "except ValueError as error:\n"
        "    print(error)\n"
        "workers = dj.Workers(jax.process_count())\n"
        "network = dj.planning.measure(workers, size=1024, repeats=1)\n"
        "print('measured', network.num_workers)\n"
    )
    ended = launch.run([sys.executable, str(program)], processes=2, devices=2)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    assert out.count("pass dj.Workers(jax.process_count())") == 2
    assert out.count("measured 2") == 2
