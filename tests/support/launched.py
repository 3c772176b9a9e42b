"""Starts short programs as several processes."""

import contextlib
import subprocess
import sys

from decentral_jax import launch
from decentral_jax._processes._environment import environment_of
from tests.support.ports import free_ports


def python_command(text, *arguments):
    return [sys.executable, "-u", "-c", text, *arguments]


@contextlib.contextmanager
def launcher(member, ignored=None, grace=5.0):
    """Starts a launcher of two members in its own process; waits until both print.

    The launcher handles signals like a foreground program, even if pytest ignores some
    because of `nohup` or `&`. `ignored` is a signal to ignore.
    """
    program = f"""
import signal, sys
from decentral_jax import launch
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)
if {ignored}:
    signal.signal({ignored}, signal.SIG_IGN)
sys.exit(launch.run({python_command(member)!r}, 2, grace={grace}))
"""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL, "text": True}
    with subprocess.Popen(python_command(program), **pipes) as process:
        assert process.stdout is not None
        try:
            lines = {process.stdout.readline() for _ in range(2)}
            assert lines == {"[0] up\n", "[1] up\n"}
            yield process
        finally:
            process.kill()


START = """
import os, sys, time
import jax, jax.numpy as jnp
import decentral_jax as dj
rank = int(os.environ["DECENTRAL_JAX_PROCESS_ID"])
def run(topology, n=2):
    workers = dj.Workers(n)
    step = workers.spmd(lambda x: dj.mix(x, topology))
    return workers.gather(step(workers.shard(jnp.arange(float(n)))))
"""


def output_of_two_processes(capfd, text, **options):
    """The output of two processes, which must succeed."""
    ended = launch.run(python_command(START + text), processes=2, **options)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    return out


def run_processes(text, processes=2, timeout=4.0, ranks=None, numbers=None):
    """Exit codes and outputs of processes that end by themselves.

    `ranks` lists the processes to start. `numbers` maps a rank to the
    (num_processes, process_id) that the process uses instead.
    """
    [port] = free_ports(1)
    address = f"127.0.0.1:{port}"
    members = []
    for rank in range(processes) if ranks is None else ranks:
        count, number = (numbers or {}).get(rank, (processes, rank))
        environment = environment_of([address], count, number, 1)
        environment["DECENTRAL_JAX_TIMEOUT"] = str(timeout)
        members.append(
            subprocess.Popen(
                python_command(text),
                env=environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        )
    try:
        outputs = [member.communicate(timeout=100)[0] for member in members]
    finally:
        for member in members:
            member.kill()
            member.wait()
    return [member.returncode for member in members], outputs
