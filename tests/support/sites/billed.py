"""Counts at an S3 server what real sites cost, beside `dj.sites.plan`.

`python -m tests.support.sites.billed` runs four sites against `s3_server`, which waits
60 ms before each answer. Their steps sleep. It takes five minutes, on idle cores.
"""

import collections
import functools
import logging
import multiprocessing
import time
from typing import NamedTuple

import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax.sites._protocol import _pace
from tests.support.sites.s3_server import serving

SITES, LATENCY = 4, 0.06
BANDWIDTH = 1e8  # about that of this server


class Case(NamedTuple):
    parameters: int
    step_seconds: float
    num_steps: int
    pauses: bool = True

    @property
    def params(self):
        return np.zeros((self.parameters // 256, 256), "float32")


CASES = [
    Case(110_000, 0.02, 20_000),
    Case(3_000_000, 1.0, 2_000),
    Case(3_000_000, 0.1, 200_000, pauses=False),
    Case(3_000_000, 0.1, 200_000),
]


def train(case, rounds):
    logging.disable(logging.WARNING)
    _pace.LONGEST_PERIOD *= case.pauses
    options = {"num_steps": case.num_steps, "outer": "adaptive"}
    with dj.sites.Site(case.params, "s3://runs/a", **options) as site:
        params, end = site.params, time.monotonic()
        move = np.random.default_rng(site.seed).random(params.shape, "f")
        for step in range(case.num_steps):
            end = max(end + case.step_seconds, time.monotonic())
            if step * case.step_seconds % 1 < case.step_seconds:
                params = np.asarray(params) + move
            time.sleep(max(end - time.monotonic(), 0))
            params = site.sync(params)
            rounds.value = site.round


def counted(case, settling=30.0, counting=40.0):
    """Returns what one site does per hour, from some seconds after others."""
    context, counts = multiprocessing.get_context("spawn"), collections.Counter()
    rounds = context.RawValue("i", 0)
    with pytest.MonkeyPatch.context() as monkeypatch, serving(monkeypatch) as server:

        def count(action, key):
            time.sleep(LATENCY)
            counts["requests"] += action != "delete"
            counts["writes"] += action in ("write", "list")
            counts["bytes"] += len(server.files.get(key, b"")) * (action == "read")

        server.instead = count
        sites = [
            context.Process(target=train, args=(case, rounds)) for _ in range(SITES)
        ]
        try:
            for site in sites:
                site.start()
            # From one end of a round to another.
            wait = functools.partial(wait_for_round, rounds)
            wait(0.0)
            start = wait(settling)
            counts.clear()
            hours = (wait(counting) - start) / 3600
            return {name: x / hours / SITES for name, x in counts.copy().items()}
        finally:
            for site in sites:
                site.kill()
                site.join()


def wait_for_round(rounds, seconds):
    time.sleep(seconds)
    before, deadline = rounds.value, time.monotonic() + 200
    while rounds.value <= before:
        assert time.monotonic() < deadline, "the sites hang"
        time.sleep(0.01)
    return time.monotonic()


def planned(case):
    """Returns the same as `counted`."""
    plan = dj.sites.plan(
        case.params,
        sites=SITES,
        bandwidth=BANDWIDTH,
        compute=case.step_seconds,
        latency=LATENCY,
        outer="adaptive",
        num_steps=case.num_steps if case.pauses else None,
    )
    each = {"bytes": plan.download, "requests": plan.requests, "writes": plan.writes}
    return {name: 3600 * x / plan.round_seconds for name, x in each.items()}


if __name__ == "__main__":
    print("| parameters | step | steps | pauses | MB down | requests | writes |")
    print("|---|---|---|---|---|---|---|")
    for case in CASES:
        real, plan = counted(case), planned(case)
        units = {"bytes": 1e6, "requests": 1, "writes": 1}
        cells = [f"{real[k] / x:,.0f} ({plan[k] / x:,.0f})" for k, x in units.items()]
        print("|", " | ".join([*map(str, case), *cells]), "|", flush=True)
