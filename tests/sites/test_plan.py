"""What `dj.sites.plan` says of a whole run."""

import functools

import jax
import pytest

import decentral_jax as dj
from tests.support.sites import billed, timed

PARAMS = jax.ShapeDtypeStruct((82_000_000,), "float32")
plan = functools.partial(dj.sites.plan, PARAMS, sites=4, bandwidth=6.25e6, compute=0.5)


def test_a_long_run_pauses_and_a_fast_link_stalls_the_loop_only_so_far():
    periods = [plan(num_steps=x).period for x in (None, 20_000, 160_000, 10**7)]
    assert periods == [periods[0], periods[0], 100, 240]
    assert 0.13 < plan(bandwidth=1e10, latency=0.001, stall_seconds=2.4).waiting <= 0.15
    assert plan().stall_seconds == pytest.approx(0.41)


def test_the_price_is_that_of_all_bytes_and_requests():
    names = "price_per_gb", "price_per_million_writes", "price_per_million_reads"
    free = dict.fromkeys(names, 0)
    found = plan(num_steps=160_000)
    gigabytes, writes, reads = (
        plan(num_steps=160_000, **free | {name: 1}).price for name in names
    )
    assert 1e9 * gigabytes == pytest.approx(1600 * 4 * found.download)
    assert 1e6 * writes == pytest.approx(1600 * 4 * found.writes)
    assert 1e6 * (writes + reads) == pytest.approx(found.total_requests)
    assert found.price == pytest.approx(0.09 * gigabytes + 5 * writes + 0.4 * reads)
    assert plan().price is plan(period=20, num_steps=100).price is None
    with pytest.raises(ValueError, match="price_per_gb"):
        plan(price_per_gb=-1)


@pytest.mark.parametrize("share", [0.5, 0.1])
def test_the_cap_of_a_cheaper_plan_gives_that_plan(share):
    found = plan(num_steps=160_000)
    cheaper = found.cheaper[share]
    assert cheaper.total_bytes == pytest.approx(share * found.total_bytes, rel=0.1)
    assert cheaper.worth < found.worth
    assert f"bytes_per_hour={cheaper.bytes_per_hour:.2g}" in str(found)
    again = plan(num_steps=160_000, bytes_per_hour=cheaper.bytes_per_hour)
    assert again.price == cheaper.price


@pytest.mark.slow
@pytest.mark.parametrize("model", [timed.SMALL, timed.LARGE])
def test_the_plan_counts_what_the_simulated_protocol_does(model):
    shapes, seconds, _ = model
    params = [jax.ShapeDtypeStruct(x, "float32") for x in shapes]
    world = timed.TimedWorld(8, *model).run()
    found = dj.sites.plan(
        params, sites=8, bandwidth=timed.BANDWIDTH, compute=seconds, outer="adaptive"
    )
    assert found.requests / world.fragments == pytest.approx(
        world.costs(8).requests, rel=0.25
    )


@pytest.mark.long
def test_the_plan_counts_what_the_store_does():
    """By the bytes, because the pace depends on the machine."""
    case = billed.CASES[0]
    real, planned = billed.counted(case, 5.0, 5.0), billed.planned(case)
    writes = [x["writes"] / x["bytes"] for x in (real, planned)]
    assert writes[0] == pytest.approx(writes[1], rel=0.5)
