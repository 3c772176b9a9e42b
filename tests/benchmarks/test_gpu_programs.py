"""Bounds what XLA makes of our steps for eight H100s. `.ci/run` has the compiler."""

import re

import jax
import jax.numpy as jnp
import optax
import pytest
from jax.experimental.compilation_cache import compilation_cache

import decentral_jax as dj
from benchmarks.compiled import gpu, real_shapes
from benchmarks.compiled.algorithms import algorithms, papers
from benchmarks.compiled.programs import programs, size_of
from benchmarks.speed.turns import hundred_resnets
from benchmarks.support.recommended import CALLS
from decentral_jax._workers import _compiler_options
from decentral_jax._workers._overlap import OVERLAP_OPTIONS
from tests.support.registry import ALGORITHMS

pytestmark = [
    pytest.mark.usefixtures("standard_promotion"),
    pytest.mark.skipif(
        not gpu.has_compiler(), reason='pip install -e ".[gpu-compiler]"'
    ),
]
ONE_STREAM = {"communication_stream[0]"}
WIDTH = 512
LAYER = jax.ShapeDtypeStruct((WIDTH, WIDTH), jnp.float32)


@pytest.fixture(autouse=True)
def without_cache():
    """JAX cannot load a program for devices that are not there."""
    jax.config.update("jax_enable_compilation_cache", False)
    compilation_cache.reset_cache()
    yield
    jax.config.update("jax_enable_compilation_cache", True)
    compilation_cache.reset_cache()


@pytest.fixture
def streams(tmp_path, monkeypatch):
    """A function that returns the streams of all collectives compiled so far."""
    usual = jax.stages.Lowered.compile

    def compile_with_listing(lowered, options=None):
        dump = {"xla_dump_to": str(tmp_path), "xla_dump_hlo_module_re": "jit_call"}
        return usual(lowered, options or dump)

    def read():
        found = set()
        for listing in tmp_path.glob("*thunk_sequence.txt"):
            around = {-1: "compute"}  # streams, by the indentation at which they begin
            for line in listing.read_text().splitlines():
                depth = len(line) - len(line.lstrip())
                around = {k: stream for k, stream in around.items() if k < depth}
                if start := re.search(r"kAsyncStart .*stream=([^,]+)", line):
                    around[depth] = start[1]
                elif re.search(r": k(Collective|All|ReduceScatter|Send|Recv)", line):
                    found.add(around[max(around)])
        return found

    monkeypatch.setattr(jax.stages.Lowered, "compile", compile_with_listing)
    return read


def on_gpus(shape=None, **options):
    return dj.Workers(shape, gpu.devices("h100:8x1"), **options)


def loss(params, tokens):
    x = tokens.reshape(-1, WIDTH).astype(jnp.float32)
    for weights in params:
        x = jnp.tanh(x @ weights)
    return x.var()


def whole_step(algorithm, params, batch, loss=loss):
    setting = algorithm.make(), params, loss, on_gpus(algorithm.shape), batch
    return next(
        programs(*setting, specialize=False, microbatches=algorithm.microbatches)
    )


def one_of_each_constructor():
    names = {}
    for name, algorithm in ALGORITHMS.items():
        form = map(algorithm.arguments.get, ("streaming", "as_published"))
        names.setdefault((algorithm.build, *form), name)
    return list(names.values())


# Whole copies of the model in a step. Most pass a tree through a conditional.
COPIES = {"demo": 8, "scaffold": 3, "send_less_streaming": 2}
COPIES |= dict.fromkeys(["cser", "sparta", "k_gt", "ringleader"], 2)
COPIES |= dict.fromkeys(["dsgt", "detag", "beer", "mll_sgd", "hl_sgd", "mtgc"], 1)
# It stacks leaves of under 2 MB. The next test has larger ones.
COPIES["send_less"] = 1


@pytest.mark.parametrize("name", one_of_each_constructor())
def test_the_registry_sends_what_we_count_on_one_stream(name, streams):
    tx, workers = ALGORITHMS[name].make(0.1), on_gpus(ALGORITHMS[name].shape)
    params = [LAYER] * 2
    (program,) = programs(tx, params, loss, workers, 1, specialize=False)
    least, most = (program.kernels(choose).work() for choose in (min, max))
    costs = dj.communication_costs(tx, params, axis_sizes=workers.sizes)
    assert most.sent == pytest.approx(max(x.bytes_sent for x in costs), rel=1e-3)
    assert most.collectives <= max(x.count for x in costs)
    assert streams() == ONE_STREAM
    assert most.waits <= (2 if len(costs) > 1 else 0)
    copies = max(least.copied, most.copied) / size_of(params)
    if jax.__version_info__ >= (0, 12):
        assert copies < COPIES.get(name, 0) + 0.5


@pytest.mark.skipif(jax.__version_info__ < (0, 12), reason="this XLA copies more")
def test_send_less_copies_no_large_leaves():
    params = [jax.ShapeDtypeStruct((2 * WIDTH, WIDTH), jnp.float32)] * 2

    def of_halves(params, tokens):
        return loss([half for x in params for half in jnp.split(x, 2)], tokens)

    tx = ALGORITHMS["send_less"].make(0.1)
    (program,) = programs(tx, params, of_halves, on_gpus(), 1, specialize=False)
    assert program.kernels().work().copied < 0.5 * size_of(params)


# At most: collectives, kernels, models read and written, copies, and waits.
BOUNDS = {
    "all-reduce": (1, 26, 13, 0.2, 0),
    "D-PSGD, ring": (2, 30, 13, 0.2, 0),
    "DeTAG, 4 rounds": (2, 40, 32, 1.2, 0),
    "DEF-A": (1, 56, 20, 0.2, 0),
    "D-GraB": (2, 82, 27, 0.2, 0),
    "APAM": (1, 34, 17, 0.2, 0),
    "MLL-SGD": (4, 45, 22, 0.2, 2),
    "send_less": (3, 195, 45, 0.7, 0),
}
if jax.__version_info__ < (0, 12):  # It copies more.
    BOUNDS["D-PSGD, ring"] = 2, 34, 15, 1.2, 0
    BOUNDS["DeTAG, 4 rounds"] = 2, 44, 35, 1.7, 0
    BOUNDS["DEF-A"] = 1, 64, 23, 1.2, 0
    BOUNDS["send_less"] = 3, 200, 66, 3.7, 0


@pytest.mark.parametrize("name", papers(8))
def test_a_whole_step_stays_within_its_bounds(name, streams):
    params = [LAYER] * 4  # Seven fragments cut through these leaves.
    work = whole_step(papers(8)[name], params, 2).kernels().work()
    in_models = work.touched / size_of(params), work.copied / size_of(params)
    found = work.collectives, work.kernels, *in_models, work.waits
    assert all(x <= bound for x, bound in zip(found, BOUNDS[name], strict=True)), found
    assert streams() == ONE_STREAM


def test_a_split_model_has_one_stream(streams):
    tx, workers = dj.local_sgd(0.1, period=2), on_gpus(4, inner={"fsdp": 2})
    setting = tx, [LAYER] * 2, loss, workers, 2
    next(programs(*setting, specs=jax.P("fsdp"), specialize=False))
    assert streams() == ONE_STREAM


def test_gossip_travels_beside_the_gradient():
    step = whole_step(papers(8)["D-PSGD, ring"], [LAYER] * 4, 2**16)
    assert step.kernels().overlap() < 1.1


@pytest.mark.parametrize(
    ("name", "share"), [("send_less", 0.5), ("Streaming DiLoCo, period 16", 1.0)]
)
def test_a_share_of_a_streamed_exchange_travels_beside_the_gradient(name, share):
    """The flat rule's exchange has two stages, of which XLA hides only one."""
    if _compiler_options.EARLY_START not in on_gpus().compiler_options:
        pytest.skip("this XLA hides hardly any messages in a transformer")
    tx = (algorithms(8) | papers(8))[name].make()
    is_periodic = name != "send_less"
    steps = programs(tx, [LAYER] * 4, loss, on_gpus(), 2**18, specialize=is_periodic)
    hidden = 2 - max(step.kernels().overlap() for step in steps)
    assert hidden == pytest.approx(share, abs=0.1)


def test_specialized_steps_do_not_stop_the_host():
    tx = dj.local_sgd(optax.sgd(0.1), period=4)
    works = [x.kernels().work() for x in programs(tx, [LAYER], loss, on_gpus(), 1)]
    assert [(x.collectives, x.waits) for x in works] == [(0, 0)] * 3 + [(1, 0)]


def test_a_convolutional_model_compiles():
    def convolved(kernels, tokens):
        x = tokens.reshape(-1, 16, 8, 8).astype(jnp.float32)
        for kernel in kernels:
            x = jnp.tanh(jax.lax.conv(x, kernel, (1, 1), "SAME"))
        return x.var()

    kernels = [jax.ShapeDtypeStruct((16, 16, 3, 3), jnp.float32)] * 2
    assert "cudnn" in whole_step(papers(8)["DEF-A"], kernels, 8, convolved).text


def test_a_hundred_resnets_fit_on_one_gpu_in_turns():
    assert 9 < hundred_resnets(takes_turns=True) <= 20


def test_an_option_that_xla_has_dropped_does_no_harm(monkeypatch):
    usual = on_gpus().compiler_options
    assert usual
    assert _compiler_options.known(OVERLAP_OPTIONS, on_gpus().mesh)
    monkeypatch.setitem(_compiler_options.MANY_MESSAGES["gpu"], "xla_gpu_dropped", 1)
    assert on_gpus().compiler_options == usual
    assert whole_step(papers(8)["all-reduce"], [LAYER], 1).kernels().work().sent


def test_the_users_flags_and_split_models_keep_their_schedule(monkeypatch):
    passes = _compiler_options.DISABLED_PASSES
    assert list(on_gpus(4, inner={"fsdp": 2}).compiler_options) == [passes]
    limit, *others = on_gpus().compiler_options
    monkeypatch.setenv("XLA_FLAGS", f"--{limit}=2")
    assert list(on_gpus().compiler_options) == others
    monkeypatch.setenv("XLA_FLAGS", f"--{passes}=cse,dce --{limit}=2")
    expected = f"cse,dce,{_compiler_options.SECOND_STREAM}"
    assert on_gpus().compiler_options[passes] == expected


@pytest.mark.parametrize(
    ("call", "worker_adamw", "gigabytes"),
    [
        ("pmean", False, 18),
        ("D-GraB", False, 40),
        ("DeTAG-float32", False, 40),
        ("DeTAG", False, 30),
        ("all-reduce-int4", False, 30),
        ("send_less-30", False, 45 if jax.__version_info__ >= (0, 12) else 56),
        ("send_less-200", True, 40 if jax.__version_info__ >= (0, 12) else 56),
    ],
)
def test_llama_with_8_billion_parameters_fits(call, worker_adamw, gigabytes):
    model = real_shapes.MODELS["llama-8b"]
    program = real_shapes.compiled(CALLS[call], model, worker_adamw)
    assert 14e9 < program.memory <= gigabytes * 1e9


@pytest.mark.parametrize(("call", "copies"), [("D2", 7), ("DeTAG", 7)])
def test_gossip_holds_one_gradient_and_the_messages_of_one_leaf(call, copies):
    model = real_shapes.MODELS["llama-1.2b"]
    program = real_shapes.compiled(CALLS[call], model, worker_adamw=True)
    cells = real_shapes.cells(program, program, model)
    assert copies - 1 <= float(cells["peak copies"]) < copies


def test_four_bits_touch_and_hold_little_more_than_pmean():
    model = real_shapes.MODELS["gpt-110m"]
    exact, rounded = (
        real_shapes.compiled(CALLS[name], model)
        for name in ("pmean", "all-reduce-int4")
    )
    touched = [x.kernels(max).work().touched for x in (exact, rounded)]
    assert touched[0] < touched[1] <= 1.5 * touched[0]
    assert rounded.memory <= 1.3 * exact.memory
