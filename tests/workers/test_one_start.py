"""In several processes, `Workers.replicate` gives all workers one model."""

import pytest

from tests.support.launched import output_of_two_processes

PROGRAM = """
import numpy as np
from decentral_jax._workers import _broadcast
dj.initialize()

def tree_of(seed):
    values = np.random.default_rng(seed).normal(size=(2, 3))
    return {
        "host": values.T,
        "half": jnp.asarray(values[0], jnp.bfloat16),
        "flags": np.array([True, not seed, False]),
        "number": seed + 0.5,
        "bits": np.float32([-0.0, 1e-42, np.nan, seed]),
        "empty": np.zeros((0, 2), np.float32),
        "equal": jnp.arange(4),
        "key": jax.random.key(seed),
    }

def bits(workers, tree):
    return [x.tobytes() for x in jax.tree.leaves(workers.gather(tree))]

sent, broadcast = [], _broadcast._broadcast
_broadcast._broadcast = lambda x: sent.append(x) or broadcast(x)
for workers in dj.Workers(4), dj.Workers(1, inner={"fsdp": 2}):
    expected = bits(workers, workers.replicate(tree_of(0)))
    assert not sent
    own = tree_of(rank)
    with jax.set_mesh(workers.mesh):
        copies = workers.replicate(own)
    assert bits(workers, copies) == expected
    for shard in copies["number"].addressable_shards:
        assert (np.asarray(shard.data) == 0.5).all()
    assert len(sent) == 6
    sent.clear()

workers = dj.Workers(2)
assert len(np.unique(workers.gather(workers.replicate(own["key"])), axis=0)) == 2
apart = workers.shard(np.float32([rank]), local=True)
assert workers.gather(apart).tolist() == [0, 1]
try:
    workers.replicate(np.zeros(1 + rank))
except ValueError as error:
    print(error)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("repository_on_path")
def test_all_workers_get_the_bits_of_the_first_process(capfd):
    output = output_of_two_processes(capfd, PROGRAM)
    assert output.count("process 0 has the types of the arrays to replicate") == 2
