"""Which GPUs each process gets. No GPU is needed: the variables tell."""

import ctypes.util
import dataclasses
import sys
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax import launch
from decentral_jax._jaxpr_analysis.jaxprs import inner_programs, opened
from decentral_jax._processes import _environment, _gpus
from decentral_jax._workers import _compiler_options
from decentral_jax._workers._placement import arrange
from decentral_jax.engine._actors import _sharing_gpus
from tests.support.layouts import nested_vmap
from tests.support.registry import ALGORITHMS

FRACTION, PREALLOCATE = (
    "XLA_PYTHON_CLIENT_MEM_FRACTION",
    "XLA_PYTHON_CLIENT_PREALLOCATE",
)


@pytest.fixture
def gpus(monkeypatch):
    for name in "JAX_PLATFORMS", FRACTION, PREALLOCATE, "XLA_CLIENT_MEM_FRACTION":
        monkeypatch.delenv(name, raising=False)
    return lambda names: monkeypatch.setenv(_gpus.VISIBLE, names)


@pytest.mark.parametrize(
    ("visible", "jobs", "devices", "expected"),
    [
        ("4,5", 2, 1, [("4", None), ("5", None)]),
        (
            "GPU-a, GPU-b,GPU-c,GPU-d",
            2,
            2,
            [("GPU-a,GPU-b", None), ("GPU-c,GPU-d", None)],
        ),
        ("4,5", 3, 1, [("4", "0.375"), ("5", None), ("4", "0.375")]),
        ("-1", 2, 1, [("-1", None), ("-1", None)]),
    ],
)
def test_independent_jobs_divide_the_gpus(visible, jobs, devices, expected, gpus):
    gpus(visible)
    found = [_environment.environment_alone(k, jobs, devices) for k in range(jobs)]
    assert [(x[_gpus.VISIBLE], x.get(FRACTION)) for x in found] == expected
    assert all((FRACTION in x) == (x.get(PREALLOCATE) == "false") for x in found)


def test_gpus_are_counted_by_their_files(gpus, tmp_path, monkeypatch):
    monkeypatch.delenv(_gpus.VISIBLE, raising=False)
    monkeypatch.setattr(_gpus, "DEVICE_FILES", tmp_path)
    for name in "nvidia3", "nvidia7", "nvidiactl", "nvidia-uvm":
        (tmp_path / name).touch()
    assert _gpus.visible() == ["0", "1"]
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    assert not _gpus.visible()


@pytest.mark.parametrize(("visible", "platforms"), [("0", "cpu"), ("0,1", "None")])
def test_too_few_gpus_for_lock_step_mean_cpus(visible, platforms, gpus, capfd):
    gpus(visible)
    show = "import os; print(os.environ.get('JAX_PLATFORMS'))"
    assert launch.run([sys.executable, "-c", show], 2) == 0
    out, error = capfd.readouterr()
    assert sorted(out.split()[1::2]) == [platforms] * 2
    assert ("run on CPUs, because they need 2 GPUs" in error) == (platforms == "cpu")


def test_actors_reserve_only_a_gpu_of_their_own(gpus):
    assert _sharing_gpus({"num_gpus": 1}) == {"num_gpus": 1}
    assert _sharing_gpus({})["runtime_env"]["env_vars"][PREALLOCATE] == "false"
    given = {"num_gpus": 0.5, "runtime_env": {"env_vars": {PREALLOCATE: "true"}}}
    variables = _sharing_gpus(given)["runtime_env"]["env_vars"]
    assert variables == {PREALLOCATE: "true", FRACTION: "0.375"}


def test_gpus_keep_their_order_although_they_have_coordinates():
    fields = "coords", "process_index", "platform", "device_kind"
    gpu = dataclasses.make_dataclass("Gpu", fields)
    devices = [gpu([0, 0, k], 0, "gpu", "H100") for k in range(8)]
    assert list(arrange(devices, dj.topology.ring(8))) == devices


def equations(program):
    for equation in opened(program)[0].eqns:
        yield equation
        for inner in inner_programs(equation):
            yield from equations(inner)


@pytest.mark.parametrize("name", ALGORITHMS)
def test_no_product_of_matrices_is_left_to_tf32(name):
    algorithm = ALGORITHMS[name]
    tx = algorithm.make(0.1)
    sizes = algorithm.shape
    step = nested_vmap(lambda x: tx.update(x, tx.init(x), x), sizes, in_axes=None)
    found = equations(jax.make_jaxpr(step)(jnp.ones((16, 16))))
    products = [x for x in found if x.primitive.name == "dot_general"]
    highest = (jax.lax.Precision.HIGHEST,) * 2
    assert all(x.params["precision"] == highest for x in products)


def test_under_wsl_the_driver_counts_the_gpus(gpus, tmp_path, monkeypatch):
    monkeypatch.delenv(_gpus.VISIBLE, raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(_gpus, "DEVICE_FILES", tmp_path)
    monkeypatch.setattr(_gpus, "WSL_PROGRAM", tmp_path / "driver")
    monkeypatch.setattr(_gpus, "CUDA_LIBRARY", str(tmp_path / "absent"))
    assert _gpus.visible() == []
    (tmp_path / "dxg").touch()
    assert _gpus.visible() == []  # as with Intel's graphics
    monkeypatch.setattr(_gpus, "CUDA_LIBRARY", ctypes.util.find_library("m"))
    assert _gpus.visible() == ["0"]  # as in a container without the driver's program
    (tmp_path / "driver").write_text("#!/bin/sh\necho GPU 0: RTX\necho GPU 1: RTX\n")
    (tmp_path / "driver").chmod(0o755)
    assert _gpus.visible() == ["0", "1"]


@pytest.mark.parametrize("is_in_file", [False, True])
def test_a_steps_options_keep_the_users_flags(is_in_file, tmp_path, monkeypatch):
    """`XLA_FLAGS` holds the flags, or the name of a file with them."""
    flags = f"--xla_disable_hlo_passes=one,two\n--{_compiler_options.EARLY_START}=false"
    (tmp_path / "flags").write_text(flags)
    monkeypatch.setenv("XLA_FLAGS", str(tmp_path / "flags") if is_in_file else flags)
    monkeypatch.setattr(_compiler_options, "_accepts", lambda *_: True)
    devices = np.array([types.SimpleNamespace(platform="gpu")])
    mesh = types.SimpleNamespace(devices=devices, local_devices=[])
    options = _compiler_options.for_every_step(mesh, has_inner_axes=False)
    assert options["xla_disable_hlo_passes"].startswith("one,two,")
    assert _compiler_options.EARLY_START not in options
