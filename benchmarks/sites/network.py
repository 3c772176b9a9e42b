"""Sites as processes behind routers, on slow links to a bucket with TLS."""

import contextlib
import os
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.network import internet
from benchmarks.network.namespaces import Hosts
from benchmarks.sites.bucket import Bucket
from benchmarks.support.real_size import QUEUE


class Network(NamedTuple):
    """The machines of the sites, and their store."""

    machines: list[list[str]]  # for each site, the words that run a command there
    variables: dict[str, str]  # by which a site finds the bucket

    def run(
        self, commands: Sequence[Sequence[Any]], variables: Mapping[str, str] = {}
    ) -> list[bytes]:
        """Runs one command on each machine, and returns what they have printed."""
        environment = {**os.environ, **self.variables, **variables}
        with contextlib.ExitStack() as stack:
            sites = []
            for machine, words in zip(self.machines, commands, strict=True):
                line = [*machine, *map(str, words)]
                site = subprocess.Popen(line, env=environment, stdout=subprocess.PIPE)
                stack.enter_context(site)
                stack.callback(site.kill)
                sites.append(site)
            outputs = [site.communicate()[0] for site in sites]
        if any(site.returncode for site in sites):
            raise RuntimeError("a site has failed; its error is above")
        return outputs


@contextlib.contextmanager
def slow_links(sites: int, megabits: float, round_trip_ms: float) -> Iterator[Network]:
    """Creates the network. Every second site is behind a home router."""
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        hosts = enter(Hosts(sites + 1))
        internet.limit_sites(hosts, megabits, QUEUE)
        enter(internet.delayed(hosts, sites, round_trip_ms))
        folder = Path(enter(tempfile.TemporaryDirectory()))
        bucket = enter(Bucket(folder, hosts.address(sites), hosts.inside(sites)))
        machines = [
            enter(internet.behind_router(hosts, i, one_to_one=i % 2 == 0))
            for i in range(sites)
        ]
        yield Network(machines, bucket.variables())
