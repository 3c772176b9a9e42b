"""Programs compiled for TPUs: the simulation of their schedules, and algorithms.

Tests that compile need libtpu, the extra `tpu`; `.ci/run` installs it for them.
"""

import importlib.util

import jax
import jax.numpy as jnp
import pytest
from jax.sharding import PartitionSpec as P

import decentral_jax as dj
from benchmarks.compiled.algorithms import algorithms, between_slices
from benchmarks.compiled.chips import devices
from benchmarks.compiled.gpu import Kernels, Work
from benchmarks.compiled.programs import programs, size_of, stacked
from benchmarks.compiled.schedule import Chip, Schedule
from decentral_jax._workers._placement import Network
from decentral_jax.compression._planes import eighths, pack, unpack

# One cycle per second, and one byte per second.
SLOW = Chip(clock=1.0, memory=1.0, link=1.0, host=0.5, capacity=1.0)
LINE = Network([(0, (x, 0)) for x in range(4)], [0] * 4, (0, 0))
ESTIMATE = 'backend_config={"window_config":{"estimated_cycles":"%d"}}'
PROGRAM = f"""HloModule step, is_scheduled=true

%body (arg: (s32[], f32[5])) -> (s32[], f32[5]) {{
  %arg = (s32[]{{:T(128)}}, f32[5]{{0}}) parameter(0)
  ROOT %work = (s32[], f32[5]{{0}}) fusion(%arg), kind=kLoop, {ESTIMATE % 10}
}}

%condition (arg.1: (s32[], f32[5])) -> pred[] {{
  %arg.1 = (s32[], f32[5]{{0}}) parameter(0)
  %bound = s32[]{{:T(128)}} constant(3)
  %count = s32[] get-tuple-element(%arg.1), index=0
  ROOT %less = pred[] compare(%count, %bound), direction=LT
}}

ENTRY %main (x: f32[5], y: (s32[], f32[5])) -> f32[5] {{
  %x = f32[5]{{0}} parameter(0)
  %y = (s32[], f32[5]{{0}}) parameter(1)
  %send = (f32[5]{{0}}, f32[5]{{0}}, u32[], u32[]) collective-permute-start(%x), \
source_target_pairs={{{{0,1}},{{1,2}},{{2,3}},{{3,0}}}}, metadata={{}}
  %loop = (s32[], f32[5]{{0}}) while(%y), condition=%condition, body=%body
  %sent = f32[5]{{0}} collective-permute-done(%send)
  %far = f32[5]{{0}} collective-permute(%sent), source_target_pairs={{{{0,2}},{{1,3}}}}
  ROOT %end = f32[5]{{0}} add(%far, %x)
}}
"""


@pytest.mark.parametrize(("cycles", "exposed"), [(10, 40), (3, 51)])
def test_simulated_schedule(cycles, exposed):
    text = PROGRAM.replace('"10"', f'"{cycles}"')
    times = Schedule(text, SLOW, LINE).simulate()
    # 20 bytes to the neighbor beside three iterations, then 20 bytes over links that
    # two messages share, and 60 bytes from and to the memory for the sum.
    assert times.transfer == 20 + 40
    assert times.exposed == exposed
    assert times.total == max(20, 3 * cycles) + 40 + 60
    assert times.sent == 40
    assert times.synchronous == 1


def test_the_work_of_a_gpu():
    known = 'body=%body, backend_config={"known_trip_count":{"n":"3"}}'
    kernels = Kernels(PROGRAM.replace("body=%body", known), 4)
    assert kernels.work() == Work(4, 3 * 48 + 60, collectives=2, sent=40, loops=1)
    # The loop hides the first of two messages.
    assert kernels.overlap() == pytest.approx(1.5)
    assert Kernels(PROGRAM, 4).work().waits == 1


def test_sorting_without_an_estimate_is_counted_apart():
    text = """%part (in: f32[5]) -> f32[5] {
  %in = f32[5]{0} parameter(0)
  ROOT %picked = f32[5]{0} gather(%in, %in)
}
ENTRY %main (x: f32[5]) -> f32[5] {
  %x = f32[5]{0} parameter(0)
  %sorted = f32[5]{0} sort(%x)
  %fused = f32[5]{0} fusion(%x), calls=%part
  %plain = f32[5]{0} negate(%x)
  ROOT %known = f32[5]{0} fusion(%x), calls=%part, ESTIMATE
}
""".replace("ESTIMATE", ESTIMATE % 7)
    times = Schedule(text, SLOW._replace(memory=1), LINE).simulate()
    assert (times.total, times.irregular) == (3 * 40 + 7, 2 * 40)


def test_messages_between_slices_take_the_network_of_the_hosts():
    slices = Network([(i // 2, (i % 2, 0)) for i in range(4)], [0, 0, 1, 1], (0, 0))
    times = Schedule(PROGRAM, SLOW, slices).simulate()
    # In the ring, each host sends one message to the other host, then two.
    assert times.transfer == 40 + 80
    assert (times.sent, times.between_slices) == (0, 40)


GATHER = """%part{0} (in{0}: f32[5]) -> f32[20] {{
  %in{0} = f32[5]{{0}} parameter(0)
  ROOT %gather{0} = f32[20]{{0}} all-gather(%in{0}), replica_groups={{{{0,1,2,3}}}}, \
frontend_attributes={{chain_id="0"}}
}}
"""


def test_collectives_split_over_fusions():
    """XLA runs such a collective beside what lies between its parts."""
    fusions = "\n".join(
        f"  %f{i} = f32[20]{{0}} fusion(%x), calls=%part{i}, {ESTIMATE % 7}"
        for i in range(3)
    )
    entry = "ENTRY %main (x: f32[5]) -> f32[20] {\n  %x = f32[5]{0} parameter(0)\n"
    text = "".join(map(GATHER.format, range(3))) + entry + fusions + "\n}\n"
    times = Schedule(text, SLOW, LINE).simulate()
    # One all-gather: 20 bytes to three workers, in both directions.
    assert (times.sent, times.transfer) == (60, 60)
    assert (times.total, times.exposed) == (60, 60 - 21)


def test_a_collective_that_continues_in_a_loop_sends_its_bytes_once():
    """It starts before the loop, and runs beside its three iterations.

    To start it takes no time, for which XLA gives no estimate.
    """
    begins = "  ROOT %begun = f32[20]{0} custom-call(%gather0), "
    begins += 'custom_call_target="AsyncCollectiveStart"\n}\n'
    start = GATHER.format(0).replace("ROOT %gather0", "%gather0")[:-2] + begins
    loop = PROGRAM[PROGRAM.index("%body") : PROGRAM.index("ENTRY")]
    loop = loop.replace("fusion(%arg), kind=kLoop", "fusion(%arg), calls=%part1")
    entry = """ENTRY %main (x: f32[5], y: (s32[], f32[5])) -> f32[20] {
  %x = f32[5]{0} parameter(0)
  %y = (s32[], f32[5]{0}) parameter(1)
  %first = f32[20]{0} fusion(%x), calls=%part0
  %loop = (s32[], f32[5]{0}) while(%y), condition=%condition, body=%body
  ROOT %last = f32[20]{0} fusion(%x), calls=%part2, ESTIMATE
}
""".replace("ESTIMATE", ESTIMATE % 7)
    text = start + GATHER.format(1) + GATHER.format(2) + loop + entry
    times = Schedule(text, SLOW, LINE).simulate()
    assert (times.sent, times.transfer) == (60, 60)
    assert (times.total, times.exposed) == (60, 60 - 7 - 3 * 10)


PAIRS = GATHER.format(0).replace("{0,1,2,3}", "{0,1},{2,3}")


@pytest.mark.parametrize(("per_worker", "kind"), [(1, "sent"), (2, "inside")])
def test_bytes_between_the_chips_of_a_worker_are_counted_apart(per_worker, kind):
    entry = "ENTRY %main (x: f32[5]) -> f32[10] {\n  %x = f32[5]{0} parameter(0)\n"
    text = f"{PAIRS}{entry}  %f = f32[10]{{0}} fusion(%x), calls=%part0\n}}\n"
    times = Schedule(text, SLOW, LINE, per_worker).simulate()
    found = {"sent": times.sent, "inside": times.inside}
    assert found == {"sent": 0, "inside": 0, kind: 20}
    assert times.between_slices == 0


N, WIDTH = 8, 512
PARAMS = {f"w{i}": jax.ShapeDtypeStruct((WIDTH, WIDTH), jnp.float32) for i in range(2)}


def loss(params, tokens):
    x = tokens.reshape(-1, 1) + jnp.arange(float(WIDTH))
    for w in params.values():
        x = jnp.tanh(x @ w)
    return (x**2).mean()


needs_libtpu = pytest.mark.skipif(
    importlib.util.find_spec("libtpu") is None,
    reason='needs libtpu: pip install -e ".[tpu]"',
)


@needs_libtpu
@pytest.mark.parametrize(
    ("name", "is_hidden"),
    [
        # Their messages do not depend on the gradients of the step that sends them.
        ("D-PSGD, one-peer exponential", True),
        ("DeTAG, 4 rounds", True),
        ("DEF, random block", False),
        ("EF, sign", False),
        ("DiLoCo, period 16", False),
    ],
)
def test_each_kind_of_exchange_compiles_for_tpu(name, is_hidden, standard_promotion):
    algorithm = algorithms(N)[name]
    tx, topology = algorithm.make(), algorithm.topology
    workers = dj.Workers(N, devices=devices("v5e:2x4"), topology=topology)
    steps = list(programs(tx, PARAMS, loss, workers, 64))
    sent = sum(step.times.sent for step in steps) / len(steps)
    counted = dj.communication_costs(tx, PARAMS, axis_sizes=workers.sizes)
    assert sent == pytest.approx(counted.bytes_per_step, rel=1e-3)
    if is_hidden:
        exposed = sum(step.times.exposed for step in steps)
        assert exposed <= 0.01 * sum(step.times.transfer for step in steps)


@needs_libtpu
def test_workers_of_several_chips(standard_promotion):
    """Chips send their own parts to other workers, and nothing more inside a worker."""
    params = PARAMS | {"bias": jax.ShapeDtypeStruct((WIDTH,), jnp.float32)}
    specs = {"w0": P("fsdp"), "w1": P(None, "fsdp"), "bias": None}
    workers = dj.Workers(4, devices=devices("v5e:2x4"), inner={"fsdp": 2})

    def with_bias(params, tokens):
        weights = {name: params[name] for name in PARAMS}
        return loss(weights, tokens[:, :8]) + (params["bias"] ** 2).sum()

    inside = {}
    for name in ("AdamW alone", "DSGT", "EF, sign"):
        tx = algorithms(4)[name].make()
        (step,) = programs(tx, params, with_bias, workers, 8, specs=specs)
        counted = dj.communication_costs(
            dj.sharded(tx, specs), params, axis_sizes=workers.sizes, inner=workers.inner
        )
        # Compressed messages are padded to whole lanes.
        assert 2 * step.times.sent == pytest.approx(counted.bytes_per_step, rel=5e-3)
        inside[name] = step.times.inside
        least = size_of((params, jax.eval_shape(tx.init, params))) / 2
        assert step.memory - step.scratch == pytest.approx(least, rel=0.05)
    assert set(inside.values()) == {inside["AdamW alone"]}


@needs_libtpu
def test_computation_hides_the_exchange_in_a_scan(standard_promotion):
    algorithm = algorithms(N)["D-PSGD, ring"]
    tx, workers = algorithm.make(), dj.Workers(N, devices=devices("v5e:2x4"))
    steps = list(programs(tx, PARAMS, loss, workers, 64, scan=6))
    sent = sum(step.times.sent for step in steps) / len(steps)
    counted = dj.communication_costs(tx, PARAMS, axis_sizes=workers.sizes)
    assert sent == pytest.approx(6 * counted.bytes_per_step, rel=1e-3)
    exposed = sum(step.times.exposed for step in steps)
    assert exposed <= 0.01 * sum(step.times.transfer for step in steps)


@needs_libtpu
def test_bytes_between_slices(standard_promotion):
    """Only the exchange between hubs leaves a slice, once per hub and not per chip."""
    chips = devices("v5e:2x4", 2)
    algorithm = between_slices(len(chips), 2)["MLL-SGD, tau 4, q 4"]
    tx, workers = algorithm.make(), dj.Workers(algorithm.shape, devices=chips)
    steps = list(programs(tx, PARAMS, loss, workers, 1))
    sent = sum(step.times.between_slices for step in steps) / len(steps)
    costs = dj.communication_costs(tx, PARAMS, axis_sizes=workers.sizes)
    assert sent == costs.bytes_by_axis["hub"] == size_of(PARAMS) / 8 / 16


@needs_libtpu
def test_size_of_packed_signs_in_the_program():
    """The program does not grow with the array, which would take minutes to compile."""
    workers = dj.Workers(N, devices=devices("v5e:2x4"))

    def signs(x):
        return unpack(pack(eighths((x >= 0).astype(jnp.uint8)), 1), x.shape)

    x = stacked(jax.ShapeDtypeStruct((20, 1024, 256), jnp.float32), workers)
    memory = workers.spmd(signs).lower(x).compile().memory_analysis()
    assert memory.generated_code_size_in_bytes < 4e6


@needs_libtpu
@pytest.mark.parametrize(
    ("name", "copies"), [("D-PSGD, ring", 0.5), ("DeTAG, 4 rounds", 1.5)]
)
def test_scratch_memory(name, copies, standard_promotion):
    # If XLA may use little memory, few messages are under way at the same time.
    large = {f"w{i}": jax.ShapeDtypeStruct((4096, 4096), jnp.float32) for i in range(8)}
    workers = dj.Workers(N, devices=devices("v5e:2x4"))

    def loss(params, tokens):
        return sum((w**2).sum() for w in params.values()) + tokens.sum()

    steps = programs(algorithms(N)[name].make(), large, loss, workers, 1, scratch=0)
    assert max(step.scratch for step in steps) <= copies * size_of(large)
