"""With which model and which rule a run begins, and what a later site follows."""

import functools

import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax._processes import _agreement
from decentral_jax.sites._models import manifest_of
from decentral_jax.sites._runtime._exchange import Exchange
from tests.support.sites.counting import PERIODS, ZEROS, Site, count_to, value


@pytest.mark.medium
@pytest.mark.parametrize(
    ("wrong", "dtype"), [(np.nan, "float32"), (-np.inf, jnp.bfloat16)]
)
@PERIODS
def test_a_model_that_is_not_finite_enters_no_store(period, wrong, dtype, tmp_path):
    run, fork = tmp_path / "run", tmp_path / "fork"
    sound = {"w": ZEROS.astype(dtype), "lowest": np.full(1, np.inf, "float32")}
    spoiled = sound | {"w": sound["w"].copy()}
    spoiled["w"][-1, -1] = wrong
    options = {"period": period, "untrained": {"w": False, "lowest": True}}
    message = "NaN or infinity in 'w'"

    with pytest.raises(ValueError, match=message):
        Site(spoiled, run, **options)
    assert manifest_of(run) is None
    with Site(sound, run, **options) as site:
        site.keep("last", sound)
        with pytest.raises(ValueError, match=message):
            site.keep("last", spoiled)
    with pytest.raises(ValueError, match=message):
        dj.sites.keep(run, "last", spoiled, step=1)
    assert not dj.sites.load(run, like=sound, at="last")["w"].any()
    with pytest.raises(ValueError, match=message):
        dj.sites.fork(run, fork, params=spoiled)
    assert manifest_of(fork) is None
    # A site that joins gives only the shapes.
    with Site(spoiled, run, **options) as site:
        assert not site.params["w"].any()


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("period", "outer"),
    [(None, "average"), (2, "average"), (None, "flat"), (None, "adaptive")],
)
def test_a_site_without_outer_follows_its_run(period, outer, tmp_path):
    Site(ZEROS + 1, tmp_path, period=period, outer=outer).close()
    with dj.sites.Site(ZEROS, tmp_path, period=period) as site:
        assert (site._settings["outer"], value(site.params)) == (outer, 1)
    other = "average" if outer == "adaptive" else "adaptive"
    with pytest.raises(ValueError, match=f"the run has outer = '{outer}'"):
        Site(ZEROS, tmp_path, period=period, outer=other)


@pytest.mark.each_commit
def test_sites_under_srun_stay_jobs_of_their_own(tmp_path, monkeypatch):
    monkeypatch.setattr(_agreement, "_is_independent", False)
    Site(ZEROS, tmp_path).close()
    assert _agreement._is_independent


@pytest.mark.parametrize(("period", "outer"), [(None, "flat"), (2, "adaptive")])
def test_a_new_run_has_the_flat_rule_where_that_works(period, outer, tmp_path):
    dj.sites.Site(ZEROS, tmp_path, period=period).close()
    assert manifest_of(tmp_path)["outer"] == outer
    options = {"sites": 4, "bandwidth": 1e6, "compute": 1.0, "period": period}
    plan = functools.partial(dj.sites.plan, ZEROS, **options)
    assert plan() == plan(outer=outer)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("outer", "period", "forked"),
    [("flat", None, "flat"), ("flat", 2, "adaptive"), ("adaptive", None, "adaptive")],
)
def test_a_fork_keeps_its_rule_where_that_works(outer, period, forked, tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    Site(ZEROS, old, outer=outer).close()
    for _ in range(2):  # Repeating the call changes nothing.
        dj.sites.fork(old, new, period=period)
    assert manifest_of(new)["outer"] == forked


def test_a_period_in_a_run_with_the_flat_rule_is_refused_as_such(tmp_path):
    dj.sites.Site(ZEROS, tmp_path).close()
    with pytest.raises(ValueError, match="the run has period = None"):
        dj.sites.Site(ZEROS, tmp_path, period=2)


@pytest.mark.medium
@PERIODS
def test_a_site_follows_a_run_that_begins_while_it_starts(
    period, tmp_path, monkeypatch
):
    join = Exchange.join

    def overtaken(*arguments):
        monkeypatch.setattr(Exchange, "join", join)
        count_to(2, tmp_path, period=period, outer="average")
        join(*arguments)

    monkeypatch.setattr(Exchange, "join", overtaken)
    assert count_to(4, tmp_path, period=period, outer=None) == 4
