"""Several processes on loopback compute what one process computes.

To test all algorithms with one worker per process (minutes): `PYTHONPATH=. python -m
decentral_jax.launch --processes 8 tests/support/one_process.py float32`. With two
workers per process: `--processes 4 --devices 2`.
"""

import json
import sys

import numpy as np
import pytest

from decentral_jax import launch
from tests.support import inner_program, ordered_nnx_program
from tests.support.launched import output_of_two_processes, python_command
from tests.support.paths import SUPPORT

pytestmark = pytest.mark.usefixtures("repository_on_path")


# A fixed graph, changing ones, two levels, a mean in a branch, a master, and integers
NAMES = ["detag_default", "d_psgd_one_peer", "mll_sgd_two_hubs", "diloco"]
NAMES += ["weight_prediction", "all_reduce_int4", "detag_exact"]


@pytest.mark.slow
def test_trajectories(capfd):
    command = [sys.executable, str(SUPPORT / "one_process.py"), "float64", *NAMES]
    ended = launch.run(command, processes=2, devices=4)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    lines = sorted(line for line in out.splitlines() if "equal" in line)
    assert lines == [f"[{i}] {len(NAMES)} equal on 2 processes" for i in range(2)]


@pytest.mark.slow
def test_kinds_of_leaves(capfd, tmp_path):
    """With the unusual dtypes; `tests/workers/test_workers.py` has all of them."""
    program = """
import sys
import decentral_jax as dj
from tests.support import kinds_of_leaves as kinds
dj.initialize(timeout=120)
kinds.DTYPES = ["bfloat16", "int4"]
kinds.check(dj.Workers(kinds.N))
kinds.check_checkpoints(dj.Workers(kinds.N), sys.argv[1])
print("all kinds equal")
"""
    ended = launch.run(python_command(program, str(tmp_path)), processes=2, devices=2)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    lines = sorted(line for line in out.splitlines() if "kinds" in line)
    assert lines == [f"[{i}] all kinds equal" for i in range(2)]
    # The thread that watches the other processes has not failed.
    assert "Traceback" not in error, error[-3000:]


@pytest.mark.slow
def test_workers_whose_devices_belong_to_several_processes(capfd):
    program = str(SUPPORT / "inner_program.py")
    ended = launch.run([sys.executable, program], processes=4)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    expected = f"weights {inner_program.run().round(4).tolist()}"
    assert sorted(out.splitlines()) == [f"[{i}] {expected}" for i in range(4)]


@pytest.mark.slow
def test_d_grab_on_a_split_nnx_model(capfd):
    command = [sys.executable, str(SUPPORT / "ordered_nnx_program.py")]
    ended = launch.run(command, processes=2, devices=2)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    orders, weights = ordered_nnx_program.run(is_split=False)
    assert orders[0] != orders[1]
    assert len(out.splitlines()) == 2
    for line in out.splitlines():
        found = json.loads(line.partition(" ")[2])
        assert found[0] == orders
        np.testing.assert_allclose(found[1], weights, atol=1e-5)


@pytest.mark.slow
def test_compilation_cache(capfd, monkeypatch, tmp_path):
    """The second run would hang if it took its programs from JAX's cache."""
    program = f"""
import jax, jax.numpy as jnp
import decentral_jax as dj
dj.initialize(timeout=60)
jax.config.update("jax_compilation_cache_dir", {str(tmp_path)!r})
workers = dj.Workers(2)
print(workers.gather(workers.spmd(dj.average)(workers.shard(jnp.arange(2.0)))))
"""
    monkeypatch.setenv("JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS", "0")
    monkeypatch.setenv("JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES", "-1")
    for _ in range(2):
        assert launch.run(python_command(program), processes=2) == 0
    out, _ = capfd.readouterr()
    assert sorted(out.splitlines()) == 2 * ["[0] [0.5 0.5]"] + 2 * ["[1] [0.5 0.5]"]


@pytest.mark.slow
def test_specialized_programs(capfd):
    program = """
import jax, jax.numpy as jnp, numpy as np, optax
import decentral_jax as dj
dj.initialize(timeout=60)
workers = dj.Workers(4)
tx = dj.local_sgd(0.1, period=3)

def one(state):
    params, opt_state = state
    updates, opt_state = tx.update(params, opt_state, params)
    return optax.apply_updates(params, updates), opt_state

general, special = workers.spmd(one), workers.spmd(one, specialize=True)
_, opt_state = workers.replicate((jnp.zeros(3), tx.init(jnp.zeros(3))))
a = b = workers.shard(np.arange(12.0, dtype=np.float32).reshape(4, 3)), opt_state
for _ in range(7):
    a, b = general(a), special(b)
    np.testing.assert_allclose(*map(workers.gather, (a[0], b[0])), rtol=1e-6)
((*_, programs),) = special._specializer.programs.values()
assert len(programs) == 2

# Counters that are equal in each process, but not in all of them.
def double_if_even(count, x):
    return count + 1, jax.lax.cond(count % 2 == 0, lambda x: 2 * x, lambda x: x, x)

special = workers.spmd(double_if_even, specialize=True)
state = workers.shard((np.array([0, 0, 1, 1], np.int32), np.ones(4, np.float32)))
for _ in range(3):
    state = special(*state)
assert workers.gather(state)[1].tolist() == [4, 4, 2, 2]
((*_, programs),) = special._specializer.programs.values()
assert len(programs) == 0
print("equal")
"""
    ended = launch.run(python_command(program), processes=2, devices=2)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    assert sorted(out.splitlines()) == ["[0] equal", "[1] equal"]


@pytest.mark.slow
def test_pairs_of_hosts_use_both_directions(capfd):
    """Pairs exchange by all-reduce; `test_transport.py` tests the values received."""
    program = """
import jax, jax.numpy as jnp, numpy as np
import decentral_jax as dj
dj.initialize(timeout=60)
workers = dj.Workers(4)
topology = dj.topology.exponential(4)
mix = workers.spmd(lambda x: dj.mix(x, topology))
x = np.random.default_rng(0).normal(size=(4, 1000)).astype(np.float32)
np.testing.assert_allclose(
    workers.gather(mix(workers.shard(x))), topology.matrix @ x, rtol=0, atol=1e-6
)
# Offset 2 is between pairs, and offset 1 is not.
text = mix.lower(workers.shard(x)).as_text()
print(text.count("all_reduce"), text.count("collective_permute"))
# The cost describes the algorithm, not these devices.
print(dj.communication_cost(mix, x).collectives[0].kind)
"""
    ended = launch.run(python_command(program), processes=2, devices=2)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    expected = ["[0] 1 1", "[0] ppermute", "[1] 1 1", "[1] ppermute"]
    assert sorted(out.splitlines()) == expected


@pytest.mark.slow
def test_a_loop_need_not_wait_for_its_steps(capfd):
    """Old versions of JAX hang if many calls are queued on CPU devices."""
    text = """
import faulthandler
import numpy as np
faulthandler.dump_traceback_later(60, exit=True)
dj.initialize()
workers = dj.Workers(8)
step = workers.spmd(lambda x: dj.average(x @ x))
identity = np.eye(64, dtype=np.float32)
x = workers.replicate(identity)
for _ in range(200):
    x = step(x)
np.testing.assert_array_equal(workers.gather(x)[0], identity)
print("equal")
"""
    out = output_of_two_processes(capfd, text, devices=4)
    assert {"[0] equal", "[1] equal"} <= set(out.splitlines())


@pytest.mark.slow
def test_data_of_each_process(capfd):
    """Each process passes the data of its own workers, also with several levels."""
    text = """
import numpy as np
dj.initialize()
for shape in (4, {"hub": 2, "worker": 4}, {"hub": 4, "worker": 2}):
    workers = dj.Workers(shape)
    n = workers.num_workers
    x = np.arange(3.0 * n).reshape(*workers.shape, 3)
    local = workers.local
    assert local.size == n // 2 and local.flat[0] == rank * n // 2, local
    mine = x.reshape(n, 3)[local]
    both = workers.shard(mine, local=True), workers.shard(x)
    for a, b in zip(*(array.addressable_shards for array in both)):
        assert a.device == b.device and (a.data == b.data).all()
    np.testing.assert_array_equal(workers.gather(both[0]), x)
    # On CPUs, JAX uses the memory of NumPy arrays that are aligned to 64 bytes.
    memory = np.zeros(16 * n + 16, np.float32)
    buffer = memory[-memory.ctypes.data % 64 // 4:][:16 * n].reshape(*workers.shape, 16)
    mine = buffer.reshape(n, 16)[local.flat[0]:][:n // 2].reshape(*local.shape, 16)
    both = workers.shard(mine, local=True), workers.shard(buffer)
    buffer[:] = 1
    for each in both:
        np.testing.assert_array_equal(workers.gather(each), 0)
    try:
        workers.shard(x, local=True)
    except ValueError as error:
        print(error)
print("equal")
"""
    out = output_of_two_processes(capfd, text, devices=2)
    assert {"[0] equal", "[1] equal"} <= set(out.splitlines())
    assert out.count("tree must have the leading axes") == 6


@pytest.mark.slow
def test_arranged_devices_of_each_process(capfd):
    """Workers of a ring on a grid of 4 x 4 chips, which two processes share."""
    text = """
import numpy as np
from decentral_jax._workers._placement import Network
dj.initialize()
def of(devices):
    # One process has the left half of the chips, and the other one the right half.
    places = [(d.process_index * 2 + k % 2, k % 8 // 2) for k, d in enumerate(devices)]
    return Network([(0, p) for p in places], [d.process_index for d in devices], (0, 0))
Network.of = of
ring = dj.topology.ring(16)
workers = dj.Workers(16, topology=ring)
order = [device.id for device in workers.sharding.mesh.devices.flat]
assert order != sorted(order)
local = workers.local
assert local.size == 8 and (np.diff(local) == 1).all(), local
x = np.arange(16.0)
mixed = workers.spmd(lambda x: dj.mix(x, ring))(workers.shard(x[local], local=True))
np.testing.assert_allclose(workers.gather(mixed), ring.matrix @ x, rtol=1e-6)
print("equal")
"""
    out = output_of_two_processes(capfd, text, devices=8)
    assert {"[0] equal", "[1] equal"} <= set(out.splitlines())
