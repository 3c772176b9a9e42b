"""`dj.initialize`: its settings, and processes that do not arrive."""

import jax
import pytest

import decentral_jax as dj
from decentral_jax import launch
from decentral_jax._processes import _environment, _rendezvous
from decentral_jax._processes._environment import NUM_PROCESSES, PROCESS_ID
from tests.support.launched import python_command, run_processes

pytestmark = pytest.mark.usefixtures("repository_on_path")


@pytest.mark.slow
def test_what_jax_would_decide_otherwise(capfd, monkeypatch, tmp_path):
    """Who ends on SIGTERM, when to abort, and where the collectives listen."""
    program = """
import logging, os, signal
import jax
from jax._src import lib
import decentral_jax as dj

def shown(fn, *names):
    def call(**options):
        print({name: options.get(name) for name in names})
        return fn(**options)
    return call

logging.basicConfig()
logging.getLogger("decentral_jax").setLevel("INFO")
gloo = "make_gloo_tcp_collectives"
setattr(lib._jax, gloo, shown(getattr(lib._jax, gloo), "hostname"))
join = shown(jax.distributed.initialize, "heartbeat_timeout_seconds")
jax.distributed.initialize = join
signal.signal(signal.SIGTERM, lambda *_: print("saves"))
dj.initialize(timeout=100)
os.kill(os.getpid(), signal.SIGTERM)
signal.signal(signal.SIGTERM, signal.SIG_DFL)
"""
    monkeypatch.setenv("JAX_COMPILATION_CACHE_DIR", str(tmp_path))
    assert launch.run(python_command(program), processes=2) == 0
    out, error = capfd.readouterr()
    lines = ["{'heartbeat_timeout_seconds': 260}", "{'hostname': '127.0.0.1'}", "saves"]
    expected = [f"[{i}] {line}" for i in range(2) for line in lines]
    assert sorted(out.splitlines()) == sorted(expected)
    assert error.count("ignoring the compilation cache") == 2


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        (["127.0.0.1"], "127.0.0.1"),
        (["127.0.0.1", "::ffff:10.0.0.1"], "10.0.0.1"),
        (["::1", "fd00::1"], "fd00::1"),
    ],
)
def test_the_address_that_other_machines_reach(hosts, expected):
    """Not that of the machine's own name, which is often 127.0.1.1."""

    class Connection:
        def __init__(self, host):
            self.getsockname = lambda: (host, 7000)

    assert _rendezvous.own_host(map(Connection, hosts)) == expected


MEET = """
import decentral_jax as dj
try:
    dj.initialize()
except (TimeoutError, ValueError) as error:
    print(type(error).__name__, error)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "numbers", "message"),
    [
        ([0, 2], {}, "TimeoutError process 1 did not connect within 4 seconds"),
        ([2], {}, "TimeoutError process 0 did not answer within 4 seconds"),
        ([0, 1, 2], {2: (3, 1)}, "ValueError two processes have the number 1"),
        (
            [0, 1],
            {1: (4, 1)},
            "ValueError process 0 expects 3 processes, process 1 expects 4",
        ),
    ],
)
def test_who_is_missing(ranks, numbers, message):
    codes, outputs = run_processes(MEET, 3, timeout=4.0, ranks=ranks, numbers=numbers)
    assert codes == [0] * len(ranks), outputs
    for output in outputs:
        assert message in output


ADDRESS, BIND = "JAX_COORDINATOR_ADDRESS", "JAX_COORDINATOR_BIND_ADDRESS"
TIMEOUT = "DECENTRAL_JAX_TIMEOUT"
SECOND = {NUM_PROCESSES: "2", PROCESS_ID: "1", ADDRESS: "127.0.0.1:1"}


@pytest.mark.parametrize(
    ("given", "options", "missing"),
    [
        ({NUM_PROCESSES: "2", PROCESS_ID: "1"}, {}, ADDRESS),
        ({}, {"num_processes": 2, "process_id": 1}, ADDRESS),
        ({PROCESS_ID: "1", ADDRESS: "127.0.0.1:1"}, {}, NUM_PROCESSES),
        ({NUM_PROCESSES: "2", ADDRESS: "127.0.0.1:1"}, {}, PROCESS_ID),
        ({ADDRESS: "127.0.0.1:1"}, {}, NUM_PROCESSES),
        ({NUM_PROCESSES: "two"}, {}, "NUM_PROCESSES must be an integer"),
        (
            {NUM_PROCESSES: "2", PROCESS_ID: "2", ADDRESS: "127.0.0.1:1"},
            {},
            "process_id must be from 0 to num_processes - 1 = 1, got 2",
        ),
        (SECOND, {"coordinator_address": "host0"}, "coordinator_address, .* 'host0'"),
        (SECOND | {ADDRESS: "tcp://host0:1"}, {}, f"{ADDRESS}, .* 'tcp://host0:1'"),
        (SECOND | {ADDRESS: "[::1]:70123"}, {}, "port up to 65535, .*70123'"),
        (SECOND | {ADDRESS: "h:1", BIND: "1"}, {}, f"{BIND}, must consist of .* '1'"),
        (SECOND | {TIMEOUT: "30s"}, {}, f"{TIMEOUT} must be .* a unit, .* got '30s'"),
        ({}, {"timeout": 0}, "timeout must lie in"),
        (SECOND | {"JAX_LOCAL_DEVICE_IDS": "a"}, {}, "DEVICE_IDS must be integers"),
    ],
)
def test_incomplete_settings_are_refused(monkeypatch, given, options, missing):
    for name in (NUM_PROCESSES, PROCESS_ID, ADDRESS):
        monkeypatch.delenv(name, raising=False)
    for name, value in given.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match=missing):
        dj.initialize(**options)


def test_initialize_comes_first():
    """Pytest's own JAX has started, as by a logger at the top of a program."""
    assert jax.device_count() == 8
    given = {"coordinator_address": "127.0.0.1:1", "num_processes": 2, "process_id": 1}
    with pytest.raises(RuntimeError, match=r"or opens a logger of dj\.metrics"):
        dj.initialize(**given)


@pytest.mark.parametrize(
    "variables",
    [
        # Open MPI 5 starts one process.
        {
            "OMPI_COMM_WORLD_SIZE": "1",
            "OMPI_COMM_WORLD_RANK": "0",
            "OMPI_COMM_WORLD_LOCAL_RANK": "0",
        },
        # A pod that is not one of several.
        {"KUBERNETES_SERVICE_HOST": "127.0.0.1"},
    ],
)
def test_a_process_without_others_trains_alone(monkeypatch, variables):
    """It asks neither MPI nor Kubernetes for others."""
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert _environment.found_options(_environment.given_numbers()) == {}


def test_addresses_without_extra_space():
    found = _environment.found_options(
        {
            "coordinator_address": " ::1:7000 ",
            "coordinator_bind_address": "127.0.0.1:7000 ",
            "num_processes": 2,
            "process_id": 1,
            "cluster_detection_method": "deactivate",
        }
    )
    assert found["coordinator_address"] == "[::1]:7000"
    assert found["coordinator_bind_address"] == "127.0.0.1:7000"
