"""The papers' pages recommend the very calls that we measure."""

import jax
import numpy as np
import optax
import pytest

import decentral_jax as dj
from experiments.papers.adamw.contenders import CONTENDERS
from experiments.support.examples import load
from tests.support.layouts import LAYOUTS
from tests.support.pages import marked, measured_rows

# By the marker of a page's call: the text and the method of its row in the table.
ROWS = {
    "detag": ("similar", "DeTAG, local steps"),
    "def_a": ("similar", "DEF-A, no momentum"),
    "d_grab": ("epochs", "D-GraB"),
    "apam": ("similar", "master with AdamW, predicted"),
    "hubs": ("similar", "hubs with send_less"),
    "D2": ("dissimilar", "D2"),
    "send_less, ratio 16": ("similar", "send_less, ratio 16"),
}
TABLE = {(x[0], x[1]): x[2:] for x in measured_rows("adamw/shares")}


def test_the_guide_has_the_measured_shares():
    rows = marked("situations").splitlines()[2:-1]
    chosen = ROWS["D2"], ROWS["def_a"], ("epochs", "all-reduce")
    chosen += ROWS["apam"], ROWS["hubs"]
    assert [x.split("|")[3].strip() for x in rows] == [TABLE[x][1] for x in chosen]


def test_the_example_has_the_best_settings():
    example = load("five_papers")
    for method in example.METHODS.keys() & ROWS.keys():
        text, _ = ROWS[method]
        rate, baseline = TABLE[ROWS[method]][3], TABLE[text, "all-reduce"][3]
        assert float(rate) == example.METHODS[method][1] * float(baseline)
    assert example.hubs.__defaults__ == (float(TABLE[ROWS["hubs"]][4]),)


@pytest.mark.slow
@pytest.mark.parametrize("method", ROWS)
def test_a_page_has_the_measured_call(method, standard_promotion):
    names = {"dj": dj, "optax": optax}
    exec(marked(f"adamw-{method}"), names)
    contender = CONTENDERS[ROWS[method][1]]
    *_, rate, b1 = TABLE[ROWS[method]]
    b1 = None if b1 == "the example's" else float(b1)
    measured = contender.make(float(rate), 400, b1)
    is_ordered = contender.orders_examples
    shape = 8, 100, *[2] * is_ordered, 16
    targets = np.random.default_rng(0).standard_normal(shape, "float32")

    def trained(tx):
        def step(carry, target):
            updates, state = tx.update(carry[0] - target, carry[1], carry[0])
            return (carry[0] + updates, state), None

        def run(targets):
            start = np.ones(16, "float32")
            return jax.lax.scan(step, (start, tx.init(start)), targets)[0][0]

        return LAYOUTS["vmap"](run, contender.workers)(targets)

    np.testing.assert_allclose(trained(names["tx"]), trained(measured), atol=1e-5)
