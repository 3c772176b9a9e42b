"""Stored runs of sites load, export, and continue."""

from pathlib import Path
from typing import Any

import grain
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from tests.support.stored.archives import cases
from tests.support.stored.arrays import (
    HALF_ROUNDING,
    ROUNDING,
    assert_close,
    digest,
    flat,
    sample,
)
from tests.support.stored.sites import described, exported, zeros_like

Record = dict[str, Any]

MORE_STEPS = 8
# Of the first, the second, and the last two formats
DEFAULT = "55e4256-finished", "57d0f7a-pairs", "9be2e35-flat", "df42ae8-one_band"
# What the runs with `"must_match": true` in their options have been given.
MUST_MATCH = {
    "base": {
        "table": np.sin(np.arange(6) ** 2 + 5).reshape(3, 2).astype("float32"),
        "ids": np.arange(3, dtype="int32"),
    },
    "mixed": [np.ones(2, jnp.bfloat16), "v2", 0.1, 3],
    "rate": 3e-4,
    "data": ("caf\u00e9", 2),
}


def assert_model(model: Any, expected: list[Any], what: str, rounding: float) -> None:
    for leaf, entries in zip(jax.tree.leaves(model), expected, strict=True):
        share = HALF_ROUNDING if leaf.dtype.itemsize == 2 else rounding
        assert_close(sample(leaf), entries, what, share)


def trained(model: Any) -> Any:
    """Returns the model without its untrained state."""
    return model.get("params", model) if isinstance(model, dict) else model


def local_step(model: Any, first: Any) -> Any:
    """Moves each trained entry toward a value about 2 above its first one."""

    def move(x: Any, start: Any) -> np.ndarray:
        wide = np.asarray(x, "float32")
        rise = 2 + np.resize(np.sin(np.arange(61) ** 2), wide.shape)
        target = np.asarray(start, "float32") + rise
        return np.asarray(wide + 0.1 * (target - wide)).astype(x.dtype)

    params = jax.tree.map(move, trained(model), trained(first))
    return params if trained(model) is model else {**model, "params": params}


def data_of(reading: Record) -> Any:
    if reading["data"] == "array":
        return np.arange(reading["size"])
    shuffled = grain.MapDataset.range(reading["size"]).shuffle(seed=1)
    return shuffled.batch(2) if reading["data"] == "pairs" else shuffled


def join(folder: Path, record: Record) -> tuple[Any, Path]:
    """Returns a site of the run or, if it must be, of a fork, and the site's folder."""
    options = record["options"] | {"overlap": False, "quorum": 1, "grace": 1.0}
    if "must_match" in options:
        options["must_match"] = MUST_MATCH
    like = zeros_like(record["like"])
    if record.get("has_ended"):
        options["num_steps"] += 4 * MORE_STEPS
    elif not record.get("has_crashed"):  # whose batches a site takes after a minute
        return dj.sites.Site(like, folder, **options), folder
    fork = folder.with_name(f"{folder.name}_fork")
    dj.sites.fork(
        folder, fork, num_steps=options["num_steps"], continue_data="reading" in record
    )
    return dj.sites.Site(like, fork, **options), fork


def read_the_rest(site: Any, reading: Record) -> Any:
    """Trains until the data end, and raises unless that reads what the model lacks."""
    params = first = site.params
    examples = []
    data = data_of(reading)
    for batch in site.batches(data, reading["batch_size"], epochs=reading["epochs"]):
        examples += np.ravel(batch).tolist()
        params = site.sync(local_step(params, first))
    lacking = np.array([*map(int, reading["lacking"])])  # one digit per example
    surplus = np.bincount(examples, minlength=reading["size"]) - lacking
    assert surplus.min() >= 0, f"{(surplus < 0).sum()} examples are left out"
    # A few further examples fill the last batch of each share.
    assert surplus.sum() <= reading["surplus"], f"{surplus.sum()} examples are repeated"
    return params


@pytest.mark.each_commit
@pytest.mark.parametrize("stored", cases("sites_*", DEFAULT))
def test_the_run_opens_and_continues(path, expected):
    like = zeros_like(expected["like"])
    # Only the flat rule multiplies matrices, which rounds more.
    is_flat = expected["options"].get("outer", "flat") == "flat"
    rounding = ROUNDING if is_flat else ROUNDING / 10
    for at, entries in [(None, expected["model"]), *expected["earlier"]]:
        model = dj.sites.load(path, like=like, at=at)
        assert described(model) == expected["like"], f"it loads {described(model)}"
        assert_model(model, entries, f"the model with at={at!r}", rounding)
    arrays = exported(path)
    assert sorted(arrays) == expected["exported"], f"the export has {sorted(arrays)}"
    assert_model(arrays, expected["model"], "the exported model", rounding)

    site, folder = join(path, expected)
    with site:
        first = params = site.params
        assert site.step == expected["step"], f"a site begins at step {site.step}"
        assert_model(first, expected["model"], "a new site's model", rounding)
        if "reading" in expected:
            params = read_the_rest(site, expected["reading"])
        else:
            while site.step < expected["step"] + MORE_STEPS:
                params = site.sync(local_step(params, first))
        last = site.finish(params)
    rise = np.mean(flat(trained(last)) - flat(trained(first)))
    assert 0.2 < rise < 4, f"further training has raised the model by {rise:.2g}"
    stored = dj.sites.load(folder, like=like)
    assert digest(stored) == digest(last), "the run does not hold the site's last model"
