"""The engine refuses bad arguments, and names a missing package."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax import engine
from tests.support.batches import endless
from tests.support.engine.plain_runs import X, quadratic, start

pytestmark = pytest.mark.usefixtures("no_thread_left")


def loss(x, batch):
    return jnp.sum((x - batch) ** 2)


@pytest.mark.parametrize(
    ("gradient", "message"),
    {
        "a loss": (loss, r"structure|shapes.*\[3\].*got.*jax\.grad"),
        "value and gradient": (jax.value_and_grad(loss), "structure of params"),
        "a loss with more outputs": (
            jax.grad(lambda x, batch: (loss(x, batch), x), has_aux=True),
            "structure of params",
        ),
        "a vector of losses": (
            jax.grad(lambda x, batch: (x - batch) ** 2),
            "TypeError: Gradient only defined for scalar.*jax.grad",
        ),
        "half precision": (
            lambda x, batch: x.astype(jnp.float16),
            r"float32\[3\].*float16\[3\]",
        ),
        "no batch": (lambda x: x, "TypeError: .*positional argument"),
        "a mistake": (lambda x, batch: x @ jnp.ones(4), "worker 0 it raised TypeError"),
    }.values(),
)
def test_invalid_gradient_functions(gradient, message):
    with pytest.raises(ValueError, match=message):
        engine.run(gradient, X, endless, optax.sgd(0.1), 5, num_workers=1)


BAD = {
    "gradient": ({"gradient": 3}, TypeError, "gradient must be a function, got 3"),
    "batches": ({"batches": [X]}, TypeError, "batches must be a function"),
    "optimizer": ({"optimizer": optax.sgd}, TypeError, "optimizer must be an optax"),
    "integers": ({"params": np.zeros(3, int)}, TypeError, "params must hold floating"),
    "no params": ({"params": {}}, ValueError, "params must hold at least one array"),
    "no gradients": ({"num_gradients": 0}, ValueError, "num_gradients must be at"),
    "no workers": ({"num_workers": 0}, ValueError, "num_workers must be at least 1"),
    "bound": (
        {"max_staleness": 2},
        ValueError,
        "max_staleness must be at least num_workers - 1 = 3, got 2",
    ),
    "line search": (
        {"optimizer": optax.lbfgs()},
        ValueError,
        "must not contain scale_by_zoom_linesearch",
    ),
    "an algorithm of several workers": (
        {"optimizer": dj.all_reduce_sgd(0.1)},
        ValueError,
        "optimizer that does not communicate.*dj.engine.run needs such an optimizer",
    ),
    "no devices": ({"devices": []}, ValueError, "devices must hold at least one"),
    "timeout": ({"timeout": np.inf}, ValueError, r"timeout must lie in \(0"),
    "long timeout": ({"timeout": 1e10}, ValueError, r"timeout must lie in \(0"),
    "failures": ({"max_failures": -1}, ValueError, "max_failures must be at least 0"),
    "refused": ({"max_refused": 0.5}, TypeError, "max_refused must be an integer"),
}


@pytest.mark.parametrize("name", BAD)
def test_bad_arguments(name):
    change, error, message = BAD[name]
    arguments = {
        "gradient": quadratic,
        "params": X,
        "batches": endless,
        "optimizer": optax.sgd(0.1),
        "num_gradients": 5,
        "num_workers": 4,
    }
    with pytest.raises(error, match=message):
        engine.run(**(arguments | change))


def test_actors_without_ray(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(ImportError, match=r"pip install ray"):
        start(batches=endless, num_gradients=9, num_workers=1, actors={})
