"""The benchmark of decay and clipping compares what its table says it compares."""

import jax
import numpy as np
import optax
import pytest

from experiments.quality import optimizer_parts
from experiments.quality.tasks import TASKS
from experiments.quality.tuned_tasks import RATES
from tests.support.pages import measured_rows


def test_the_rates_are_those_that_the_experiment_has_tuned():
    tuned = {row[0]: float(row[2]) for row in measured_rows("quality/quality")}
    assert RATES.items() <= tuned.items()


@pytest.mark.slow
def test_only_clipping_before_send_less_sees_the_unscaled_gradient():
    """Before its first exchange, `send_less` divides gradients by the worker count."""
    num_workers = 4
    params = np.full((num_workers, 1), 2, np.float32)

    def first_update(task, method):
        tx = method.wrap(task.optimizer(1.0), task)

        def step(params):
            return tx.update(params, tx.init(params), params)[0]

        return jax.jit(jax.vmap(step, axis_name="workers"))(params).mean()

    recipe = optimizer_parts.CLIPPING._replace(optimizer=optax.sgd)
    runs = optimizer_parts.runs(TASKS["mnist"], 30, recipe)
    found = [float(first_update(*run)) for run in runs]
    assert found == pytest.approx([-1, -2 / num_workers, -1 / num_workers])
