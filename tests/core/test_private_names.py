"""Names of JAX that are not public stand in one file, and may all disappear."""

import re
import subprocess
import sys
from pathlib import Path

import jax
import pytest

import decentral_jax
from decentral_jax._core import jax_patches, jax_private


@pytest.mark.slow
def test_only_one_file_has_private_names():
    files = Path(decentral_jax.__file__).parent.rglob("*.py")
    private = re.compile(r"jax\._src|jaxlib\.|\b_src\.|DO_NOT_USE")
    assert [x.name for x in files if private.search(x.read_text())] == [
        "jax_private.py"
    ]


def test_each_has_a_fallback(monkeypatch):
    assert bool(jax.devices()) == jax_private.has_started()
    monkeypatch.setattr(jax_private, "_find", lambda *_: None)
    assert not jax_private.has_started()
    assert not jax_private.is_in_cluster_beside_kubernetes()
    assert jax_private.bound_axis_names() == []
    assert jax_private.bound_axis_sizes() == {}
    assert jax_private.checkify_rules() is None
    with jax_private.gloo_on("127.0.0.1"):
        jax_private.skip_shutdown()
    for needed in jax_private.key_value_store, jax_private.detect_cluster:
        with pytest.raises(RuntimeError, match="or an earlier JAX"):
            needed()


@pytest.mark.slow
def test_workers_run_in_a_jax_without_them():
    program = """
import jax.extend.core as core
del core.unsafe_am_i_under_a_jit_DO_NOT_USE, core.unsafe_get_axis_names_DO_NOT_USE
import decentral_jax as dj, jax
from decentral_jax._core.jax_private import inside_jit
assert not inside_jit() and jax.jit(inside_jit)()
step = dj.Workers(2).spmd(dj.average)
print(step(jax.numpy.arange(2.0)), jax.jit(step)(jax.numpy.arange(2.0)))
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True
    )
    assert done.stdout == "[0.5 0.5] [0.5 0.5]\n", done.stderr


def test_traces_that_overlap_leave_jax_as_it_was():
    """Threads need not end in the reverse order of their starts."""
    original = jax.sharding.auto_axes
    constraint = jax.lax.with_sharding_constraint
    first, second = (jax_patches.without_manual_axes() for _ in range(2))
    first.__enter__()
    second.__enter__()
    first.__exit__(None, None, None)
    assert jax.sharding.auto_axes is not original
    second.__exit__(None, None, None)
    assert jax.sharding.auto_axes is original
    assert jax.lax.with_sharding_constraint is constraint
