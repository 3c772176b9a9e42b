"""The algorithms and models of the stored states, under the names of their files.

The calls spell out each setting whose default might change. All jobs train on the same
task, so only the algorithm, the workers, and the shapes repeat those of the saved run.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen, nnx
from flax.training.train_state import TrainState

import decentral_jax as dj
from decentral_jax import compression, topology

# One worker's trees: parameters and optimizer state, nnx objects, or a `TrainState`.
State = tuple[Any, ...]
Start = Callable[[optax.GradientTransformation], State]


@dataclasses.dataclass(frozen=True, eq=False)
class Job:
    """A run whose state is stored."""

    algorithm: Callable[[], optax.GradientTransformation]
    start: Start
    workers: int | dict[str, int]
    # Where the examples come from: the step's number, a `Loader`, `dj.next_examples`,
    # or `dj.data.ordered_batches`.
    reads: Literal["step", "loader", "examples", "microbatches"] = "step"
    seed: int | Literal["auto"] | None = None  # of `dj.data.ordered_batches`
    epochs: int = 4  # of the same
    # Whether `save` got the trees one by one, as one tuple, or from `nnx.split`.
    saved_as: Literal["trees", "tuple", "split"] = "trees"
    is_exact: bool = True  # False for the library's own rules, which may be tuned
    # Whether the run may continue with another rule of `dj.send_less`, or with other
    # gains of `dj.for_workers`.
    has_new_rule: bool = False
    # The adaptive rule from its parts, which have a place for its outer momentum.
    parts: Callable[[], optax.GradientTransformation] | None = None
    is_sharded: bool = False  # with two devices per worker
    draws: bool = False  # whether the step draws from each worker's key, and renews it
    # What `update` also gets.
    keyword: Literal["grad_fn", "weight", "worker_weight", None] = None


# Models. Their first values do not matter, because opening a state replaces them.


def arrays(**shapes: tuple[int, ...]) -> Start:
    def start(tx: optax.GradientTransformation) -> State:
        params = {key: jnp.zeros(shape) for key, shape in shapes.items()}
        return params, tx.init(params)

    return start


def listed(*shapes: tuple[int, ...]) -> Start:
    def start(tx: optax.GradientTransformation) -> State:
        params = [jnp.zeros(shape) for shape in shapes]
        return params, tx.init(params)

    return start


def in_nnx(create: Callable[[], nnx.Module]) -> Start:
    def start(tx: optax.GradientTransformation) -> State:
        model = create()
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    return start


def normalized_net() -> nnx.Module:
    class Net(nnx.Module):
        def __init__(self, rngs: nnx.Rngs):
            self.hidden = nnx.Linear(4, 3, use_bias=False, rngs=rngs)
            self.norm = nnx.BatchNorm(3, rngs=rngs)
            self.dropout = nnx.Dropout(0.2, rngs=rngs)
            self.out = nnx.Linear(3, 1, rngs=rngs)

    return Net(nnx.Rngs(0, dropout=1))


def frozen_net() -> nnx.Module:
    class Net(nnx.Module):
        def __init__(self):
            # So large that a checkpoint has one copy for all workers.
            self.frozen = nnx.Variable(jnp.zeros(2**16 + 1))
            self.layer = nnx.Linear(4, 1, rngs=nnx.Rngs(0))

    return Net()


def kernel_net(*shape: int) -> nnx.Module:
    class Net(nnx.Module):
        def __init__(self):
            self.kernel = nnx.Param(jnp.zeros(shape))

    return Net()


def linen_state(tx: optax.GradientTransformation) -> State:
    class Net(linen.Module):
        @linen.compact
        def __call__(self, x: jax.Array) -> jax.Array:
            x = linen.BatchNorm(True)(linen.Dense(3, use_bias=False)(x))
            return linen.Dense(1)(x)

    class State(TrainState):
        batch_stats: dict

    variables = Net().init(jax.random.key(0), jnp.zeros((2, 4)))
    return (State.create(apply_fn=Net().apply, tx=tx, **variables),)


def with_keys(start: Start, new_key: Callable[[int], Any] = jax.random.key) -> Start:
    return lambda tx: (*start(tx), new_key(0))


# Calls that several jobs share

ADAPT_FIRST = "adapt_then_combine"
COMBINE_FIRST = "combine_then_adapt"


def momentum() -> optax.GradientTransformation:
    return optax.sgd(0.05, momentum=0.9)


def nesterov() -> optax.GradientTransformation:
    return optax.sgd(0.7, momentum=0.9, nesterov=True)


def adamw(first: float, last: float, steps: int, **options: Any) -> Any:
    schedule = optax.linear_schedule(first, last, steps)
    return optax.adamw(schedule, weight_decay=0.1, **options)


def worker_adamw(b1: float = 0.9) -> Any:
    schedule = optax.linear_schedule(0.05, 0.01, 40)
    options = {"b2": 0.99, "eps": 1e-8, "weight_decay": 0.1, "nesterov": False}
    return dj.worker_adamw(schedule, b1=b1, num_workers=4, **options)


def lazy_ring(n: int = 8, share: float = 0.5) -> topology.Topology:
    return topology.ring(n).lazy(share)


def slow_worker(n: int) -> Any:
    return dj.traces.from_speeds([1.0] * (n - 1) + [3.0], 40, jitter=0.0)


def d_psgd(optimizer: Any, graph: topology.Topology) -> Any:
    return dj.d_psgd(optimizer, graph, order=COMBINE_FIRST)


def detag(optimizer: Any, graph: topology.Topology, **options: Any) -> Any:
    root = math.sqrt(1 - graph.second_eigenvalue**2)
    usual = {"gossip_momentum": (1 - root) / (1 + root), "when": "every_step"}
    if "local_steps" not in options:
        usual["as_published"] = True
    return dj.detag(optimizer, graph, **usual | options)


def detached_sgd(optimizer: Any, variant: str, period: int = 1) -> Any:
    block = compression.random_block(4)
    return dj.detached_sgd(optimizer, block, variant=variant, detach=0.3, period=period)


def apam(trace: Any) -> Any:
    return dj.apam(0.05, trace, b1=0.9, b2=0.999, eps=1e-8)


def diloco(optimizer: Any, period: int, **options: Any) -> Any:
    usual = {"outer": nesterov(), "fragments": 1, "delay": 0, "blend": 0.0}
    return dj.diloco(optimizer, period=period, **usual | options)


def quantized(stochastic: bool) -> Any:
    codec = compression.quantize(4, stochastic=stochastic)
    return dj.error_feedback(codec, detach=0.0, feedback=1.0)


def d_grab(num_examples: int, n: int) -> Any:
    return dj.d_grab(num_examples, n, odd_batches=False, sketch=None, gathered=False)


def send_less(optimizer: Any, ratio: int, num_steps: int | None, rule: str) -> Any:
    """`rule` is the value of `outer`, followed by the options that are True.

    As the changelog says, a run with "adaptive" continues without that argument.
    """
    outer, *options = rule.split()
    return dj.send_less(
        optimizer,
        ratio=ratio,
        num_steps=num_steps,
        outer=None if outer == "adaptive" else outer,
        streaming="streaming" in options,
        different_data="different_data" in options,
    )


# The jobs, by the commit that has saved them

HUBS = {"hub": 4, "worker": 2}
TINY = arrays(b=(2,), w=(4, 2))


def tiny(algorithm: Callable[[], Any], workers: Any = 8, **options: Any) -> Job:
    return Job(algorithm, TINY, workers, **options)


def gossiping_net(saved_as: Literal["tuple", "split"]) -> Job:
    def algorithm() -> Any:
        return d_psgd(optax.adam(0.01), topology.ring(8))

    return Job(algorithm, in_nnx(normalized_net), 8, "loader", saved_as=saved_as)


def simulated_peers() -> Any:
    trace = dj.peers.simulate(lazy_ring(), [1.0] * 7 + [2.6], 30, staleness=None)
    return dj.peers.replay(momentum(), lazy_ring(), trace)


def delayed_chain() -> Any:
    return optax.chain(
        dj.zero_nonfinite_updates(),
        dj.delay_gradients(2),
        dj.average_gradients(),
        dj.amsgrad(0.05, b1=0.9, b2=0.999, eps=1e-8),
        dj.iterate_averaging(0.5),
    )


def top_quarter() -> Any:
    return compression.top_k(ratio=4, whole_model=False)


JOBS: dict[str, dict[str, Job]] = {}
JOBS["ce9a44b"] = {
    "all_reduce_sgd": tiny(lambda: dj.all_reduce_sgd(optax.adamw(0.05))),
    "d_psgd": Job(
        lambda: d_psgd(optax.adam(0.05), topology.one_peer_exponential(8)),
        with_keys(TINY),
        8,
    ),
    "d2": tiny(lambda: dj.d2(0.1, lazy_ring(), period=1, order=ADAPT_FIRST)),
    "d2_period": tiny(lambda: dj.d2(0.1, lazy_ring(), period=3, order=ADAPT_FIRST)),
    "extra": tiny(lambda: dj.d2(0.1, lazy_ring(), period=1, order=COMBINE_FIRST)),
    "dsgt": tiny(lambda: dj.dsgt(optax.adam(0.05), lazy_ring(), order=COMBINE_FIRST)),
    "detag": tiny(lambda: detag(momentum(), lazy_ring(), rounds=3)),
    "detag_phase_end": tiny(
        lambda: detag(0.1, lazy_ring(), rounds=3, when="phase_end")
    ),
    "defacto": tiny(lambda: dj.defacto(0.1, lazy_ring(), rounds=4)),
    "k_gt": tiny(lambda: dj.k_gt(0.1, lazy_ring(), period=3)),
    "qg_dsgdm": tiny(
        lambda: dj.qg_dsgdm(0.1, lazy_ring(), momentum=0.9, nesterov=False)
    ),
    "sgp": tiny(lambda: dj.sgp(momentum(), topology.from_matrix(lazy_ring().matrix))),
    "local_sgd": tiny(lambda: dj.local_sgd(momentum(), period=3, fragments=1)),
    "scaffold": tiny(lambda: dj.scaffold(0.1, period=3)),
    "slowmo": tiny(
        lambda: dj.slowmo(
            momentum(), period=3, slow_momentum=0.5, slow_rate=1.0, learning_rate=0.05
        )
    ),
    "diloco": tiny(lambda: diloco(optax.adamw(0.05), 3)),
    "streaming": tiny(
        lambda: diloco(
            optax.adamw(0.05), 6, fragments=3, delay=1, exchange=quantized(True)
        )
    ),
    "noloco": tiny(
        lambda: diloco(
            optax.adamw(0.05),
            3,
            outer=optax.sgd(0.7, 0.5),
            topology=topology.random_matching(8),
        )
    ),
    # That commit had swapped the names of these two.
    "def_a": tiny(lambda: detached_sgd(momentum(), "DEF-A")),
    "def": tiny(lambda: detached_sgd(momentum(), "DEF")),
    "ef_sgd": tiny(
        lambda: dj.ef_sgd(momentum(), compression.sign(), period=1, evaluate="shared")
    ),
    "ef21": tiny(lambda: dj.ef21(0.05, top_quarter())),
    "cser": tiny(lambda: dj.cser(momentum(), compression.random_block(4), period=4)),
    "powersgd": tiny(lambda: dj.powersgd(momentum(), rank=1)),
    "sgd_ia": tiny(lambda: dj.sgd_ia(momentum(), ratio=4, detach=0.3)),
    "choco_sgd": tiny(
        lambda: dj.choco_sgd(
            0.05, lazy_ring(), top_quarter(), consensus_rate=0.3, order=ADAPT_FIRST
        )
    ),
    "beer": tiny(lambda: dj.beer(0.05, lazy_ring(), top_quarter(), consensus_rate=0.3)),
    "sparta": tiny(lambda: dj.sparta(optax.adamw(0.05), compression.random_k(200))),
    "demo": tiny(lambda: dj.demo(0.01)),
    "apam": tiny(lambda: apam(slow_worker(8))),
    "apam_late": tiny(lambda: apam(dj.traces.uniform_delay(3, 40, num_workers=8))),
    "peers": tiny(simulated_peers),
    "accumulate": tiny(lambda: dj.accumulate(d_psgd(optax.adam(0.05), lazy_ring()), 2)),
    "chain": tiny(delayed_chain),
    "storm": tiny(
        lambda: optax.chain(
            dj.storm(0.1), dj.dsgt(0.1, lazy_ring(), order=COMBINE_FIRST)
        ),
        keyword="grad_fn",
    ),
    "proximal": tiny(
        lambda: optax.chain(
            dj.proximal_term(0.1, period=3), dj.local_sgd(0.1, period=3)
        )
    ),
    "nesterov": tiny(
        lambda: optax.chain(dj.average_gradients(), dj.delayed_nesterov(0.1, 3))
    ),
    "hl_sgd": tiny(lambda: dj.hl_sgd(0.1, 4, tau=2, q=2), HUBS),
    "mll_sgd": tiny(
        lambda: dj.mll_sgd(0.1, topology.ring(4), tau=2, q=2, rates=[[1.0, 0.5]] * 4),
        HUBS,
    ),
    "mll_sgd_shares": tiny(
        lambda: dj.mll_sgd(0.1, topology.ring(4), tau=2, q=2, shares=[[0.15, 0.1]] * 4),
        HUBS,
    ),
    "d_grab": tiny(lambda: optax.chain(d_grab(8, 8), optax.sgd(0.1)), reads="examples"),
    "grab": tiny(
        lambda: optax.chain(dj.grab(8), dj.average_gradients(), optax.sgd(0.1)),
        reads="examples",
    ),
    "reshuffling": tiny(
        lambda: optax.chain(dj.random_reshuffling(8), d_psgd(0.1, lazy_ring())),
        reads="examples",
    ),
    "nnx": gossiping_net("tuple"),
    "nnx_split": gossiping_net("split"),
    "linen": Job(lambda: diloco(optax.adamw(0.01), 3), linen_state, 8, "loader"),
}

MATRIX = listed((8, 4))
JOBS["d31333f"] = {
    "weights": Job(
        lambda: dj.accumulate(dj.all_reduce_sgd(momentum()), 3),
        MATRIX,
        4,
        keyword="weight",
    ),
    "mtgc": Job(lambda: dj.mtgc(0.1, tau=2, q=2), MATRIX, {"hub": 2, "worker": 2}),
    "ringmaster": Job(
        lambda: dj.asynchronous(dj.ringmaster(momentum(), threshold=3), slow_worker(4)),
        MATRIX,
        4,
    ),
    "ringleader": Job(
        lambda: dj.asynchronous(dj.ringleader(momentum(), 4), slow_worker(4)), MATRIX, 4
    ),
    "halving": Job(
        lambda: optax.chain(dj.kernel_halving(8, 4, epochs=5), momentum()),
        MATRIX,
        4,
        "examples",
    ),
    "arc": Job(lambda: dj.ef21(0.05, compression.arc_top_k(4, rank=1)), MATRIX, 4),
    "many_leaves": Job(
        lambda: diloco(momentum(), 3, exchange=quantized(False)),
        listed(*[(2,)] * 16),
        4,
    ),
    "nnx": Job(lambda: dj.local_sgd(0.02, period=3), in_nnx(frozen_net), 4),
}


def own_rule(algorithm: Callable[[], Any], start: Start, workers: int) -> Job:
    return Job(algorithm, start, workers, is_exact=False)


def adaptive_parts(optimizer: Any, different_data: bool) -> Any:
    """Builds the adaptive rule with the period 4, which all its stored runs have."""
    compressor = compression.bidirectional(compression.block_quantize(2))
    exchange = dj.adaptive_momentum(dj.error_feedback(compressor))
    parts = optimizer, dj.average_parameters(period=4, exchange=exchange)
    correction = [dj.drift_correction(compressor, period=4)] * different_data
    return optax.chain(*correction, *parts)


def of_send_less(
    job: Job, optimizer: Callable[[], Any], ratio: int, num_steps: int, rule: str
) -> Job:
    """Returns a job with `dj.send_less` as its algorithm."""

    def parts() -> Any:
        return adaptive_parts(optimizer(), "different_data" in rule)

    return dataclasses.replace(
        job,
        algorithm=lambda: send_less(optimizer(), ratio, num_steps, rule),
        is_exact=False,
        has_new_rule="adaptive" in rule,
        parts=parts if "adaptive" in rule and "streaming" not in rule else None,
    )


def adamw_send_less(
    ratio: int, num_steps: int, rule: str, start: Start, workers: int
) -> Job:
    job = Job(optax.identity, start, workers)
    return of_send_less(job, lambda: adamw(0.05, 0.01, 30), ratio, num_steps, rule)


def delayed_stream() -> Any:
    exchange = dj.stream_changes(period=4, fragments=2, delay=2, num_steps=40)
    return optax.chain(adamw(0.05, 0.01, 30), exchange)


def schedule_free_flat() -> Any:
    optimizer = dj.follow_exchanges(optax.contrib.schedule_free_adamw(0.05))
    return send_less(optimizer, 24, None, "flat")


JOBS["55e4256"] = {
    "send_less": adamw_send_less(60, 24, "adaptive", arrays(kernel=(8, 4)), 4),
    "different_data": adamw_send_less(
        30, 24, "adaptive different_data", arrays(kernel=(8, 4)), 4
    ),
}
JOBS["c1d3086"] = {
    "streaming": adamw_send_less(
        30, 40, "adaptive streaming", arrays(kernel=(4, 16)), 2
    ),
    "different_data": adamw_send_less(
        15, 40, "adaptive streaming different_data", arrays(kernel=(4, 16)), 2
    ),
    "delay": own_rule(delayed_stream, arrays(kernel=(4, 16)), 2),
}
JOBS["38ec3be"] = {
    "flat": own_rule(
        lambda: send_less(adamw(0.05, 0.01, 200), 24, 200, "flat"),
        arrays(kernel=(5, 32, 16)),
        6,
    ),
    "schedule_free": own_rule(
        schedule_free_flat, in_nnx(lambda: kernel_net(5, 32, 16)), 2
    ),
}
JOBS["5fd0ea6"] = {
    "flat_streaming": own_rule(
        lambda: send_less(adamw(0.01, 0.005, 200), 40, 200, "flat streaming"),
        arrays(kernel=(4, 32, 32)),
        3,
    ),
}

LAYER = arrays(bias=(3,), kernel=(2, 3))


def detag_with_momentum(when: str) -> Any:
    sgd = optax.sgd(0.1, momentum=0.5)
    return detag(sgd, lazy_ring(4, 0.3), rounds=3, gossip_momentum=0.4, when=when)


def ordered_sgd() -> Any:
    return optax.chain(d_grab(10, 4), optax.sgd(0.1, momentum=0.5))


def predicting_master() -> Any:
    return dj.weight_prediction(adamw(0.1, 0.02, 40, b2=0.8), steps=4)


JOBS["e6c648f"] = {
    "every_step": Job(lambda: detag_with_momentum("every_step"), LAYER, 4),
    "phase_end": Job(lambda: detag_with_momentum("phase_end"), LAYER, 4),
    "microbatches": Job(ordered_sgd, LAYER, 4, "microbatches"),
}
JOBS["57d0f7a"] = {
    "local_steps": Job(
        lambda: detag(
            adamw(0.1, 0.02, 40, b2=0.8), lazy_ring(4, 0.1), local_steps=3, rounds=2
        ),
        LAYER,
        4,
    ),
    "prediction": Job(
        lambda: dj.asynchronous(predicting_master(), dj.traces.round_robin(4, 18)),
        LAYER,
        4,
    ),
    "seeded": Job(ordered_sgd, LAYER, 4, "microbatches", seed=7),
}

SMALL_LAYER = arrays(bias=(4,), kernel=(8, 4))
WIDE_LAYER = arrays(bias=(16,), kernel=(32, 16))
SPECS = {"bias": jax.P("fsdp"), "kernel": jax.P("fsdp")}


def paper(algorithm: Callable[[], Any], workers: Any = 4, **options: Any) -> Job:
    options = {"start": SMALL_LAYER, "reads": "loader"} | options
    return Job(algorithm, workers=workers, **options)


def with_rule(rule: str, start: Start = WIDE_LAYER) -> Job:
    ratio = 30 if "different_data" in rule else 60
    job = Job(optax.identity, start, 4, "loader")
    return of_send_less(job, worker_adamw, ratio, 40, rule)


def sharded_d_grab() -> Any:
    clip = optax.clip_by_global_norm(1.0)
    return optax.chain(dj.sharded(d_grab(10, 4), SPECS), clip, adamw(0.05, 0.01, 40))


JOBS["cdcfd4b"] = {
    "detag": paper(
        lambda: detag(worker_adamw(), topology.ring(4), local_steps=3, rounds=2)
    ),
    "def": paper(lambda: detached_sgd(worker_adamw(b1=0.0), "DEF")),
    "def_a": paper(lambda: detached_sgd(worker_adamw(b1=0.0), "DEF-A")),
    "d_grab": Job(
        lambda: optax.chain(d_grab(10, 4), worker_adamw()),
        LAYER,
        4,
        "microbatches",
        seed=3,
    ),
    "d_grab_sharded": Job(
        sharded_d_grab, WIDE_LAYER, 4, "microbatches", seed=3, is_sharded=True
    ),
    "apam": paper(
        lambda: dj.asynchronous(
            dj.weight_prediction(worker_adamw(), steps=4), slow_worker(4)
        )
    ),
    "mll_sgd": paper(
        lambda: dj.mll_sgd(worker_adamw(), topology.complete(2), tau=2, q=2, rates=1.0),
        {"hub": 2, "worker": 2},
    ),
    "mean": with_rule("mean"),
    "mean_different_data": with_rule("mean different_data"),
    "mean_nnx": with_rule("mean", in_nnx(lambda: kernel_net(32, 16))),
    "adaptive": with_rule("adaptive"),
    "adaptive_streaming": with_rule("adaptive streaming"),
    "flat": with_rule("flat"),
    "flat_streaming": with_rule("flat streaming"),
}

# Checkpoints of format 3, and the states with `peak`, `heard`, or `batch_weights`.
JOBS["9be2e35"] = {
    name: JOBS["cdcfd4b"][name]
    for name in ("detag", "def_a", "d_grab", "mll_sgd", "mean_nnx")
} | {name: JOBS["ce9a44b"][name] for name in ("dsgt", "beer", "detag_phase_end")}
# As the changelog says, `dj.worker_adamw` in the flat rule has the steps of AdamW.
JOBS["9be2e35"]["flat_streaming"] = dataclasses.replace(
    JOBS["cdcfd4b"]["flat_streaming"], has_new_rule=True
)

# The last commit with the adaptive rule, and with the mean one without a wrapper.
JOBS["6ae10e7"] = {
    "adaptive_nnx": adamw_send_less(
        30, 40, "adaptive different_data", in_nnx(lambda: kernel_net(32, 16)), 4
    ),
    "adaptive_streaming_nnx": adamw_send_less(
        30, 40, "adaptive streaming", in_nnx(lambda: kernel_net(32, 16)), 4
    ),
    "adaptive_many_leaves": adamw_send_less(
        60, 40, "adaptive", listed(*[(2,)] * 16), 4
    ),
    "mean_adamw": dataclasses.replace(
        adamw_send_less(60, 40, "mean", WIDE_LAYER, 4), has_new_rule=True
    ),
}

# The default form of DeTAG, and `dj.for_workers`, also inside `dj.send_less`.
JOBS["abf732c"] = {
    "detag": own_rule(
        lambda: dj.detag(adamw(0.05, 0.01, 40), topology.ring(4), rounds=2), LAYER, 4
    ),
    "for_workers": own_rule(
        lambda: d_psgd(dj.for_workers(adamw(0.05, 0.01, 40)), lazy_ring(4)), LAYER, 4
    ),
    "mean_nnx": adamw_send_less(
        30, 40, "mean different_data", in_nnx(lambda: kernel_net(32, 16)), 4
    ),
}

SQUARE_LAYER = arrays(bias=(16,), kernel=(16, 16))


def clipped_adamw() -> Any:
    return optax.chain(optax.clip_by_global_norm(10.0), adamw(0.05, 0.01, 40))


def default_detag(n: int, **options: Any) -> Job:
    """The states of the call without options must open in that call."""
    return paper(
        lambda: dj.detag(clipped_adamw(), topology.ring(n)),
        n,
        is_exact=False,
        **options,
    )


def clipped_send_less(
    ratio: int, rule: str, workers: int = 4, start: Start = SQUARE_LAYER
) -> Job:
    return paper(
        lambda: send_less(clipped_adamw(), ratio, None, rule),
        workers,
        start=start,
        is_exact=False,
        has_new_rule="mean" in rule,
    )


def muon_in_d2() -> Any:
    muon = dj.for_workers(optax.contrib.muon(0.02))
    return dj.d2(muon, lazy_ring(4, 0.75), period=1, order=ADAPT_FIRST)


def skipping_mll_sgd() -> Any:
    return dj.mll_sgd(momentum(), topology.path(2), tau=2, q=2, rates=[[1.0, 0.5]] * 2)


def all_reduce_as_master() -> Any:
    master = dj.comparison.as_master(adamw(0.05, 0.01, 40), 4)
    return dj.asynchronous(master, slow_worker(4))


JOBS["a2d2e2e"] = {
    "detag": default_detag(8),
    "detag_published": paper(lambda: detag(momentum(), lazy_ring(4), rounds=3)),
    "def_a": paper(lambda: detached_sgd(momentum(), "DEF-A", period=3)),
    # It was saved with the seed 5, which the checkpoint holds.
    "d_grab": Job(
        lambda: optax.chain(d_grab(10, 4), adamw(0.05, 0.01, 40)),
        LAYER,
        4,
        "microbatches",
        seed="auto",
        epochs=6,
    ),
    "apam": paper(lambda: apam(slow_worker(4))),
    "mll_sgd": paper(skipping_mll_sgd, {"hub": 2, "worker": 2}),
    "send_less_30": clipped_send_less(
        30, "mean", start=in_nnx(lambda: kernel_net(16, 16))
    ),
    "send_less_200": clipped_send_less(200, "mean", 8),
    "streaming": clipped_send_less(60, "flat streaming"),
    "different_data": clipped_send_less(30, "mean different_data"),
    "muon_in_d2": paper(muon_in_d2, is_exact=False, has_new_rule=True),
    "as_master": paper(all_reduce_as_master, is_exact=False),
    "weighted": paper(
        lambda: dj.local_sgd(momentum(), period=4, fragments=1), keyword="worker_weight"
    ),
    "raw_keys": paper(
        lambda: dj.beer(0.05, lazy_ring(4), top_quarter(), consensus_rate=0.3),
        start=with_keys(SMALL_LAYER, jax.random.PRNGKey),
        draws=True,
    ),
    "keys_nnx": default_detag(4, start=in_nnx(normalized_net), draws=True),
}

BLOCKS = arrays(bias=(8,), kernel=(16, 8))  # more than one block of 64 entries
# Arrays of one shape travel side by side, and the smallest ones in their own way.
TWINS = arrays(first=(8, 8), gain=(1,), second=(8, 8), shift=(3,))


def with_integers(algorithm: Callable[[], Any], **options: Any) -> Job:
    return paper(algorithm, start=BLOCKS, is_exact=False, **options)


def rounded_mean(wire_dtype: str, optimizer: Any) -> Any:
    return dj.all_reduce_sgd(optimizer, wire_dtype=wire_dtype)


def waiting_optimizer() -> Any:
    optimizer = optax.MultiSteps(adamw(0.05, 0.01, 40), 2).gradient_transformation()
    return dj.local_sgd(dj.for_workers(optimizer), period=4, fragments=1)


def even_skips() -> Any:
    options = {"tau": 2, "q": 2, "rates": [[1.0, 0.5], [0.75, 0.375]], "skips": "even"}
    return dj.mll_sgd(momentum(), topology.path(2), **options)


# Messages of four and eight bits, and the states with `recent_sizes` or `waiting`.
JOBS["be82859c"] = {
    "detag": default_detag(8, start=BLOCKS),
    "detag_nnx": default_detag(4, start=in_nnx(lambda: kernel_net(8, 4))),
    "detag_published": JOBS["a2d2e2e"]["detag_published"],
    "detag_local": paper(
        lambda: detag(momentum(), lazy_ring(4), local_steps=3, rounds=2)
    ),
    "dsgt": paper(lambda: dj.dsgt(0.1, lazy_ring(4), order=COMBINE_FIRST)),
    "beer": paper(
        lambda: dj.beer(0.05, lazy_ring(4), top_quarter(), consensus_rate=0.3)
    ),
    "ef21": paper(lambda: dj.ef21(0.05, top_quarter())),
    "int4": with_integers(lambda: rounded_mean("int4", clipped_adamw())),
    "int8": with_integers(lambda: rounded_mean("int8", momentum())),
    "int4_sharded": with_integers(
        lambda: dj.sharded(rounded_mean("int4", clipped_adamw()), SPECS),
        is_sharded=True,
    ),
    # The checkpoint records the split, on which the order in a flat state depends.
    "int8_sharded": with_integers(
        lambda: dj.sharded(rounded_mean("int8", optax.flatten(momentum())), SPECS),
        is_sharded=True,
    ),
    "int4_local": with_integers(
        lambda: dj.local_sgd(momentum(), period=4, fragments=1, wire_dtype="int4")
    ),
    "send_less": clipped_send_less(60, "mean", start=TWINS),
    "send_less_sgd": paper(
        lambda: send_less(momentum(), 60, None, "mean"), start=TWINS, is_exact=False
    ),
    "different_data": clipped_send_less(
        30, "mean different_data", start=in_nnx(lambda: kernel_net(8, 8))
    ),
    "streaming": JOBS["a2d2e2e"]["streaming"],
    "multi_steps": paper(waiting_optimizer, is_exact=False, has_new_rule=True),
    "mll_sgd_even": paper(even_skips, {"hub": 2, "worker": 2}),
}

# The engine's master, parameters, and number of workers, by the commit.
ENGINES: dict[str, Callable[[], tuple[Any, Any, int]]] = {
    "ce9a44b": lambda: (optax.adam(0.05), np.zeros(2, "float32"), 1),
    "d31333f": lambda: (dj.ringleader(optax.adam(0.05), 1), np.zeros(2, "float32"), 1),
    "e6c648f": lambda: (
        dj.amsgrad(
            optax.linear_schedule(0.1, 0.02, 40),
            b1=0.9,
            b2=0.8,
            eps=1e-8,
            weight_decay=0.01,
        ),
        LAYER(optax.identity())[0],
        3,
    ),
    "57d0f7a": lambda: (predicting_master(), LAYER(optax.identity())[0], 3),
    "a2d2e2e": lambda: (
        dj.amsgrad(0.05, b1=0.9, b2=0.999, eps=1e-8),
        LAYER(optax.identity())[0],
        3,
    ),
    "be82859c": lambda: (dj.ringleader(momentum(), 1), LAYER(optax.identity())[0], 1),
}
