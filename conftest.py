"""Sets up eight fake devices and strict dtype promotion before JAX starts.

It is beside both folders with tests, so that it applies to the examples in docstrings,
too, if a command names only their modules.

Tests compile far longer than they compute, so XLA optimizes little. To test programs as
users run them: `XLA_FLAGS=--xla_backend_optimization_level=3 python -m pytest`.

`--accelerator` runs the tests of `ON_ONE_DEVICE` on a GPU or a TPU instead.

Compiled programs are kept in `.pytest_cache`, for other tests and for later runs.
`--cache-clear` deletes them, and `-p no:cacheprovider` runs without them.
"""

import collections
import gc
import hashlib
import importlib.metadata
import os
import signal
import sys


def use_cpu(devices):
    os.environ["JAX_PLATFORMS"] = "cpu"
    xla_flags = os.environ.get("XLA_FLAGS", "")
    if "--xla_backend_optimization_level" not in xla_flags:
        xla_flags += (
            " --xla_backend_optimization_level=0"
            " --xla_llvm_disable_expensive_passes=true"
            # Dividing a program among threads adds work, and the cores are busy anyway.
            " --xla_cpu_parallel_codegen_split_count=1"
            # XLA's older code generators compile faster: three times as fast in JAX
            # 0.10. Versions that lack one of these extra options ignore it.
            " --xla_backend_extra_options="
            "xla_cpu_disable_new_fusion_emitters=true,"
            "xla_cpu_disable_tiled_emitter=true"
        )
        # Later versions use those generators only for small loops, so all count as
        # small. JAX 0.10 cannot compile some loops that way.
        if not importlib.metadata.version("jax").startswith("0.10."):
            xla_flags += ",xla_cpu_small_while_loop_byte_threshold=1000000000"
    # XLA obeys the last of equal flags.
    xla_flags += f" --xla_force_host_platform_device_count={devices}"
    os.environ["XLA_FLAGS"] = xla_flags


def use_accelerator():
    # Many processes share a GPU, so XLA could not time its kernels anyway.
    os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"
    xla_flags = os.environ.get("XLA_FLAGS", "")
    os.environ["XLA_FLAGS"] = f"--xla_gpu_autotune_level=0 {xla_flags}"


# JAX reads its settings before pytest reads its options. The processes of pytest-xdist
# have another command line, but inherit the environment.
if "PYTEST_XDIST_WORKER" not in os.environ:
    if "--accelerator" in sys.argv:
        use_accelerator()
    else:
        use_cpu(devices=1 if "--one-cpu" in sys.argv else 8)
os.environ["JAX_NUMPY_DTYPE_PROMOTION"] = "strict"
# Compiled programs need not know which lines they come from.
os.environ["JAX_TRACEBACK_IN_LOCATIONS_LIMIT"] = "0"
# The threads of OpenBLAS spin while they wait, and the cores are busy anyway.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
os.environ.setdefault("MPLBACKEND", "Agg")
# A test that passes a gs:// URL by mistake must not reach a cloud, or look for keys.
os.environ["STORAGE_EMULATOR_HOST"] = "http://127.0.0.1:9"
os.environ["NO_GCE_CHECK"] = "true"
os.environ["GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT"] = "false"
# At their default priority, the actors of Ray starve beside other tests.
os.environ["RAY_worker_niceness"] = "0"  # noqa: SIM112
# Without files of bytecode, each process that a test starts compiles its imports again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

import jax
import pytest
from jax._src import compiler

# pytest would execute a module a second time if it were the first to import the package
# and the package imports that module. Each of its classes would then exist twice.
import decentral_jax  # noqa: F401

# Tests leave little garbage. Looking for it took a tenth of their time.
gc.freeze()
gc.set_threshold(100_000, 20, 100)

# A shell that starts pytest with `&` makes it and its child processes ignore SIGINT.
# Tests that interrupt themselves or their children would then never end.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


# A failed assertion in a helper shows its values, as one in a test does.
pytest.register_assert_rewrite("tests.support")

# All their tests are slow.
SLOW_FOLDERS = (
    # The examples in docstrings compile one operation at a time.
    "decentral_jax/",
    # These test no part of the library.
    "tests/benchmarks/",
    "tests/experiments/",
    # These depend on threads, processes, and the clock.
    "tests/engine/",
    "tests/launch/",
    "tests/processes/",
)
# CI divides the slow cases among so many turns, and takes one turn for each commit.
TURNS = 4
TAKES_TURNS = pytest.StashKey[bool]()
# These are in every turn, because each holds a promise that no faster test checks.
IN_EVERY_TURN = (
    # The programs of the released manual still run.
    "tests/stored/test_programs.py::test_a_released_program_prints_what_it_did",
    # The README's first command works.
    "tests/experiments/papers/test_first_look.py::"
    "test_the_five_train_on_eight_devices_beside_their_baselines",
    # It is safe to kill a job at any moment.
    "tests/checkpoints/test_other_jobs.py::"
    "test_each_of_40_kills_during_a_save_resumes_bit_for_bit",
    # Sites agree on one history.
    "tests/sites/test_protocol.py::test_one_history_in_a_hundred_schedules",
)
MOST_PROCESSES = 4  # Each takes about 2 GB, and compiles much of what the others do.
MOST_PROCESSES_ON_A_GPU = 12  # Each also takes about 1 GB of the GPU's memory.
# What `--accelerator` runs: a job, the registry, the papers, the laws, and the codecs.
ON_ONE_DEVICE = (
    "tests/processes/test_simulation.py",
    "tests/contracts/test_trajectories.py::test_equals_reference_in_float32",
    "tests/papers",
    "tests/laws",
    "tests/collectives/test_integers.py",
    "tests/collectives/test_wire_dtype.py",
    "tests/compression/test_codecs.py",
    "tests/compression/test_planes.py",
    "tests/compression/test_range.py",
    "tests/compression/test_zeros_and_scales.py",
)


def pytest_addoption(parser):
    parser.addoption(
        "--turn",
        type=int,
        metavar="N",
        help=f"of the slow cases, run only those of turn N modulo {TURNS}, as CI does",
    )
    parser.addoption(
        "--accelerator",
        action="store_true",
        help="run the tests that need no fake devices on a GPU or a TPU",
    )
    parser.addoption(
        "--one-cpu",
        action="store_true",
        help="run the tests of --accelerator on one CPU device",
    )


def lacks_fake_devices(option):
    return option.accelerator or option.one_cpu


def selects_tests(option):
    repeats_failures = getattr(option, "lf", False)
    is_named = option.file_or_dir or option.keyword or option.markexpr
    has_option = repeats_failures or lacks_fake_devices(option)
    return bool(is_named or has_option or option.turn is not None)


def pytest_ignore_collect(collection_path, config):
    """The default run does not even import the tests of slow folders."""
    folders = (config.rootpath / folder for folder in SLOW_FOLDERS)
    is_slow = any(map(collection_path.is_relative_to, folders))
    # Unlike False, None leaves the decision to options such as `--ignore`.
    return True if is_slow and config.option.markexpr == "not slow" else None


def pytest_itemcollected(item):
    if item.nodeid.startswith("decentral_jax/"):
        item.add_marker("medium")
    is_marked = any(map(item.get_closest_marker, ["slow", "medium", "long"]))
    is_slow = is_marked or item.nodeid.startswith(SLOW_FOLDERS)
    is_promise = item.nodeid.partition("[")[0] in IN_EVERY_TURN
    item.stash[TAKES_TURNS] = is_slow and not is_promise
    if item.get_closest_marker("each_commit") and not is_slow:
        item.add_marker("medium")
        is_slow = True
    if is_slow:
        item.add_marker("slow")


def pytest_runtest_setup(item):
    if item.get_closest_marker("cpu_only") and lacks_fake_devices(item.config.option):
        pytest.skip("needs fake CPU devices")


def is_in_turn(item, turn):
    """A case's turn depends only on its name, so new tests move no others."""
    if not item.stash[TAKES_TURNS]:
        return True
    # Unlike a CRC, this gives no pattern to names that differ in one character.
    checksum = hashlib.sha256(item.nodeid.encode()).digest()[0]
    return checksum % TURNS == turn % TURNS


def pytest_collection_modifyitems(config, items):
    if (turn := config.option.turn) is not None:
        left_out = [item for item in items if not is_in_turn(item, turn)]
        items[:] = [item for item in items if is_in_turn(item, turn)]
        config.hook.pytest_deselected(items=left_out)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config):
    """Among slow tests, a further process uses the time in which they wait."""
    option = config.option
    names_only_tests = option.file_or_dir and all("::" in x for x in option.file_or_dir)
    if option.capture == "no" or names_only_tests:
        return 0
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 2
    if option.accelerator:
        # Only one process can open a TPU.
        is_shared = jax.default_backend() == "gpu"
        return min(cores, MOST_PROCESSES_ON_A_GPU) if is_shared else 0
    return min(cores + selects_tests(option), MOST_PROCESSES)


def pytest_configure(config):
    if config.option.accelerator:
        if jax.default_backend() == "cpu":
            raise pytest.UsageError(
                "--accelerator needs a GPU or a TPU, but JAX has only CPUs: install "
                "JAX for your accelerator, and check JAX_PLATFORMS."
            )
        # By default, the tests' own products of matrices would keep 8 or 11 bits.
        jax.config.update("jax_default_matmul_precision", "highest")
    if lacks_fake_devices(config.option) and not config.option.file_or_dir:
        config.args = [str(config.rootpath / tests) for tests in ON_ONE_DEVICE]
    if not selects_tests(config.option):
        config.option.markexpr = "not slow"
    if config.pluginmanager.has_plugin("cacheprovider"):
        keep_compiled_programs(config.cache.mkdir("jax"))


def pytest_report_header(config):
    if lacks_fake_devices(config.option):
        kind = jax.devices()[0].device_kind
        return f"jax {jax.__version__}, devices: {jax.device_count()} ({kind})"


def keep_compiled_programs(folder):
    """Turns on JAX's compilation cache, for programs of any size.

    Loading a program takes a twentieth of the time of compiling it, and many tests run
    the same small operations. JAX reports a loaded program as a compiled one, so tests
    that count compilations are not affected. Processes that tests start do not inherit
    the cache: programs from it hang if they span several processes.

    For each program that it loads, JAX 0.10 logs that the machine lacks the features
    `prefer-no-gather` and `prefer-no-scatter`. That does no harm.
    """
    jax.config.update("jax_compilation_cache_dir", str(folder))
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)


def pytest_terminal_summary(terminalreporter, config):
    """With `--durations N`, also lists the N slowest files: short tests add up."""
    if config.option.durations is None:
        return
    seconds = collections.Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration
    terminalreporter.section(f"slowest files, of {seconds.total():.0f}s in all")
    for file, total in seconds.most_common(config.option.durations or None):
        terminalreporter.line(f"{total:.1f}s {file}")


def pytest_sessionfinish():
    """Lets the process end soon.

    pytest and Python would search all of JAX's caches for garbage several more times,
    for about ten seconds. One search suffices to warn of files that were left open.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture
def x64():
    """Enables float64 during one test."""
    with jax.enable_x64(True):
        yield


@pytest.fixture
def standard_promotion():
    """Enables standard dtype promotion, for parts of optax that mix dtypes."""
    with jax.numpy_dtype_promotion("standard"):
        yield


@pytest.fixture
def optimized(monkeypatch):
    """Lets XLA optimize, for a test that computes longer than it compiles.

    This also holds for the processes that the test starts.
    """
    usual_options = compiler.get_compile_options

    def options(*args, **kwargs):
        result = usual_options(*args, **kwargs)
        debug = result.executable_build_options.debug_options
        level = max(debug.xla_backend_optimization_level, 2)
        debug.xla_backend_optimization_level = level
        return result

    # XLA reads its flags only once in a process.
    monkeypatch.setattr(compiler, "get_compile_options", options)
    flags = os.environ["XLA_FLAGS"]
    flags = flags.replace("optimization_level=0", "optimization_level=2")
    monkeypatch.setenv("XLA_FLAGS", flags)
