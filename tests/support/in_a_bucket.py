"""Saves and restores checkpoints at a URL, for tests/checkpoints/test_buckets.py."""

import sys
import tempfile
from pathlib import Path

import gcsfs
import jax
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints, _bucket, _folder
from tests.support.checkpoint_states import another_job

URL = "gs://runs/a/run"


def restore_from_a_cut_url(files, workers, rows):
    """Follows the remedy for a checkpoint whose arrays Orbax wrote elsewhere."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_folder, "cut_at_delimiter", lambda url: (url, ""))
        Checkpoints("gs://runs/try#1", workers).save(1, workers.shard(rows))
    with tempfile.TemporaryDirectory() as folder:
        for source, target in ("runs/try#1/1/", ""), ("runs/try/", "state/"):
            for name in files.find(source):
                file = Path(folder, target + name.removeprefix(source))
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(files.cat_file(name))
        restored = Checkpoints(folder, workers).restore(workers.shard(0 * rows))
    np.testing.assert_array_equal(restored.state, rows)


def main():
    dj.initialize()
    workers = dj.Workers(4)
    files = gcsfs.GCSFileSystem(use_listings_cache=False)
    rows = np.arange(12.0, dtype=np.float32).reshape(4, 3)
    like = workers.shard(0 * rows)

    def check(restored, step):
        assert (restored.step, restored.data) == (step, {"epoch": step})
        np.testing.assert_array_equal(workers.gather(restored.state), rows + step)

    if sys.argv[1] == "save":
        with Checkpoints(URL, workers, keep=2) as checkpoints:
            assert checkpoints.restore(like) is None
            for step in 1, 2, 3:
                checkpoints.save(step, workers.shard(rows + step), data={"epoch": step})
            check(checkpoints.restore(like), 3)
        # Process 0 removes its lease, which the others may still see.
        if jax.process_index() == 0:
            assert [Path(name).name for name in files.ls(URL)] == ["2", "3"]
        print("saved by", jax.process_count())
    else:
        with Checkpoints(URL, workers, keep=2) as checkpoints:
            check(checkpoints.restore(like), 3)
            # The same files open from a folder, as from a mount.
            with tempfile.TemporaryDirectory() as folder:
                files.get(f"{URL}/3", f"{folder}/3", recursive=True)
                check(Checkpoints(folder, workers).restore(like), 3)
            # A damaged checkpoint is skipped, and replaced.
            files.pipe_file(f"{URL}/3/state/manifest.ocdbt", b"damaged")
            check(checkpoints.restore(like), 2)
            checkpoints.save(3, workers.shard(rows + 3), data={"epoch": 3})
            check(checkpoints.restore(like), 3)
            checkpoints.close()
            assert [Path(name).name for name in files.ls(URL)] == ["2", "3.1"]
            check(Checkpoints(f"{URL}/2", workers).restore(like), 2)
            with (
                another_job(_bucket.BucketPath.of(URL), pytest.MonkeyPatch()),
                pytest.raises(RuntimeError, match="another job is saving"),
            ):
                checkpoints.save(4, like)
            files.rm_file(f"{URL}/2/state/_METADATA")
            files.rm_file(f"{URL}/3.1/digests.json")
            with pytest.raises(ValueError, match="none can be restored"):
                checkpoints.restore(like)
            restore_from_a_cut_url(files, workers, rows)

            async def forbidden(*_, **__):
                raise OSError("Forbidden")

            files._call = forbidden
            with pytest.raises(
                RuntimeError, match="the bucket refuses or fails at gs://"
            ):
                checkpoints.restore(like)
        print("restored")


if __name__ == "__main__":
    main()
