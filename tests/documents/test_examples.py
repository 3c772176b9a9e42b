"""The programs in docs/examples run and learn."""

import numpy as np
import pytest

from experiments.support.examples import load

pytestmark = pytest.mark.usefixtures("no_warnings")

# Bounds on what `main` returns, for each program in docs/examples.
METRICS = {
    "flax_linen": (0.9, 1.0),
    "flax_nnx": (0.9, 1.0),
    "gossip": (0.9, 1.0),
    "many_workers": (0.96, 1.0),
    "lora": (0.9, 1.0),
    "sweep": (0.92, 1.0),
    "image_classifier": (0.96, 1.0),
    "image_classifier_linen": (0.96, 1.0),
    "ordered_examples": (0.93, 1.0),
    "character_model": (0.0, 2.2),  # the frequencies of pairs give 2.32
    "language_model": (0.0, 2.0),
    "asynchronous_ray": (0.85, 1.0),
}

# Other values for the programs' constants.
SETTINGS = {
    "character_model": {"LAYERS": 1, "WIDTH": 32},
    "language_model": {"DEVICES": 2, "LAYERS": 2, "WIDTH": 64},
    "sweep": {"SEEDS": range(2)},
}
# These compute longer than they compile.
OPTIMIZED = "character_model", "language_model"
LONG = *OPTIMIZED, "sweep", "asynchronous_ray"

# Optional packages of single programs.
NEEDS = {"ordered_examples": "grain"}


# Ray forks processes, and JAX warns about forks.
@pytest.mark.slow
@pytest.mark.filterwarnings(r"ignore:os\.fork:RuntimeWarning")
@pytest.mark.parametrize(
    "name",
    [pytest.param(x, marks=pytest.mark.long) if x in LONG else x for x in METRICS],
)
def test_flax_example_learns(name, standard_promotion, request):
    if name in OPTIMIZED:
        request.getfixturevalue("optimized")
    if name in NEEDS:
        pytest.importorskip(NEEDS[name])
    low, high = METRICS[name]
    module = load(name)
    vars(module).update(SETTINGS.get(name, {}))
    assert low < module.main() <= high


@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.slow
@pytest.mark.parametrize("method", ["detag", "d_grab"])  # The latter has its own loop.
def test_the_flag_of_the_five_papers(method, tmp_path):
    """The frequencies of this text's characters give a loss of 3.0."""
    text = tmp_path / "text.txt"
    text.write_text("the quick brown fox jumps over a lazy dog. " * 70)
    assert load("five_papers").main(method, text, width=16, steps=40) < 2.0


@pytest.mark.slow
def test_a_method_of_your_own_follows_its_rule():
    load("own_method").main()


def test_grain_loads_the_examples_in_the_given_order():
    pytest.importorskip("grain", reason="needs Grain: pip install grain")
    module = load("ordered_examples")
    records, _ = module.load_digits()
    shape = module.NUM_WORKERS, module.PER_WORKER
    order = np.random.default_rng(0).permuted(np.indices(shape)[1], axis=1)
    workers = [2, 5]  # those of one process
    loaded = list(module.batches(records, order, workers))
    for part, images in ((0, True), (1, False)):
        found = np.concatenate([batch[part] for batch in loaded], axis=1)
        for row, worker in zip(found, workers, strict=True):
            expected = [records[worker][i][part] for i in order[worker]]
            np.testing.assert_array_equal(row * (16 if images else 1), expected)
