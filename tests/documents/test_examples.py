"""The programs in docs/examples run and learn."""

import functools
import re

import jax
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.algorithms import _send_less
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

# Optional packages of single programs.
NEEDS = {"ordered_examples": "grain"}


# Ray forks processes, and JAX warns about forks.
@pytest.mark.usefixtures("optimized")
@pytest.mark.slow
@pytest.mark.filterwarnings(r"ignore:os\.fork:RuntimeWarning")
@pytest.mark.parametrize("name", METRICS)
def test_flax_example_learns(name, standard_promotion):
    if name in NEEDS:
        pytest.importorskip(NEEDS[name])
    low, high = METRICS[name]
    module = load(name)
    if name == "sweep":
        module.SEEDS = range(2)
    assert low < module.main() <= high


@pytest.mark.usefixtures("optimized", "standard_promotion")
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


@pytest.mark.slow
def test_language_model_trains_alike_on_one_and_on_eight_devices(
    monkeypatch, capsys, standard_promotion
):
    module, workers = load("language_model"), dj.Workers
    module.topics = {"": "".join(module.topics.values())[:80_000]}
    module.DTYPES["dtype"] = np.float32  # rounding would hide differences
    module.WIDTH, module.LAYERS, module.STEPS = 32, 2, 10
    # Each device would compress its own part, with other results.
    monkeypatch.setattr(_send_less, "_compressor", dj.compression.identity)
    # Every gradient is clipped, and the length of a step depends on the norm.
    module.MAX_NORM, module.local_optimizer = 0.1, lambda: optax.sgd(1.0)
    results = []
    for devices, module.DEVICES in ((1, 1), (8, 2)):
        placed = functools.partial(workers, devices=jax.devices()[:devices])
        monkeypatch.setattr(dj, "Workers", placed)
        loss = module.main()
        losses = re.findall(r"loss (\d\.\d+)", capsys.readouterr().out)
        assert len(losses) == 6
        results.append([loss, *map(float, losses)])
    np.testing.assert_allclose(*results, rtol=1e-3)
    # Each device of a worker holds a part of every array.
    monkeypatch.undo()
    state, ema, _ = module.create(workers(4, inner={"fsdp": 2}))
    for path, x in jax.tree.leaves_with_path((state, ema)):
        is_few_numbers = x.ndim == 1 or "batch_weights" in jax.tree_util.keystr(path)
        assert is_few_numbers or x.sharding.spec[-1] == "fsdp", x.sharding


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
