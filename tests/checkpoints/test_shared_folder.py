"""Of the processes that share a folder, the first completes each checkpoint."""

import pytest

from tests.support.launched import output_of_two_processes

pytestmark = pytest.mark.usefixtures("repository_on_path")


@pytest.mark.slow
def test_process_0_decides_whether_a_checkpoint_is_complete(capfd, tmp_path):
    """All wait for it longer than for each other, and learn that its disk is full."""
    text = f"""
from decentral_jax import checkpoints
from decentral_jax.checkpoints import _files
dj.initialize(timeout=2, initialization_timeout=60)
workers = dj.Workers(2)
x = workers.shard(jnp.arange(2.0))
digest_of, calls = _files.digest_of, []

def hindered(file, sync=False):
    calls.append(file)
    if len(calls) == 1:
        raise OSError("no space left")
    if len(calls) in (2, 5):
        time.sleep(3.5)
    return digest_of(file, sync)

_files.digest_of = hindered
with checkpoints.Checkpoints({str(tmp_path)!r}, workers) as saved:
    for step in range(3):
        try:
            saved.save(step, x)
        except RuntimeError as error:
            print("continues", "no space left" in str(error))
    saved.wait()
    print("complete", os.path.exists({str(tmp_path / "2" / "digests.json")!r}))
    print("restored", saved.restore(x).step, bool(calls) == (rank == 0))
"""
    out = output_of_two_processes(capfd, text)
    expected = ["complete True", "continues True", "restored 2 True"]
    assert sorted(out.splitlines()) == [
        f"[{i}] {x}" for i in range(2) for x in expected
    ]
