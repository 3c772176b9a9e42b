"""The registry: all algorithms in one table, which drives the common tests.

Tests read an algorithm's requirements from this table and never branch on its name.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import networkx as nx
import numpy as np
import optax

import decentral_jax as dj
from tests.reference import (
    asynchronous,
    averaging,
    compression,
    default_detag,
    flat,
    flat_streaming,
    for_workers,
    gossip,
    integers,
    local_updates,
    send_less,
    streaming,
    tracking,
    worker_adam,
)
from tests.support.dense_compressors import dense
from tests.support.layouts import Shape

RING = dj.topology.ring(8)
LAZY = RING.lazy(0.75)
EXPONENTIAL = dj.topology.exponential(8)
ONE_PEER = dj.topology.one_peer_exponential(8)
# The fastest weights of a star. The hub's own weight is negative.
FAST_STAR = dj.topology.from_matrix(
    np.eye(8) - 2 / 9 * nx.laplacian_matrix(nx.star_graph(7)).toarray()
)
SCHEDULE = dj.topology.schedule(
    [RING, dj.topology.star(8), dj.topology.erdos_renyi(8, 0.5, seed=1)]
)


class Algorithm(NamedTuple):
    """One algorithm in one setting."""

    # (learning_rate, axis_name) -> transformation
    make: Callable[..., optax.GradientTransformationExtraArgs]
    # (grad_fn, x0, learning_rate, steps) -> trajectory [steps + 1, n, d]
    reference: Callable[..., np.ndarray]
    # The constructor, and its arguments after the optimizer or rate
    build: Callable[..., Any]
    arguments: dict[str, Any]
    # Eight workers on one axis or on several levels
    shape: Shape = 8
    # Whether it finds the optimum of the mean loss at a constant rate, even if the
    # workers' optima differ
    finds_optimum: bool = True
    # Whether a leaf affects the others, such as by a norm of all leaves
    joins_leaves: bool = False
    # Whether another setting shares the code and runs all tests. Only the trajectory of
    # a variant is tested, in the layouts that differ most.
    variant: bool = False
    # rate -> each worker's optimizer. None means plain SGD.
    local: Callable[..., optax.GradientTransformation] | None = None
    # Whether all workers take the same step and nothing else moves the parameters
    alone: bool = False
    # Bytes sent per worker in each step of one period, for ten float32 parameters.
    # tests/traffic/test_traffic.py holds them for most settings.
    sent: tuple[float, ...] | None = None
    # Calls of `update` per step of the optimizer, whose schedules count its own steps
    calls: int = 1
    # What becomes of a change that a program makes to float32 parameters during a run:
    # "kept", "mostly kept", "undone", or "amplified"
    replaced: str = "kept"
    # Whether equal models stay equal without gradients. If not, only their mean stays.
    rests: bool = True
    # Whether `update` takes `active`, on a symmetric graph without negative weights
    takes_active: bool = False
    # Whether a worker that was left out returns with nothing of its earlier steps
    forgets: bool = False
    # Whether it looks at whole arrays, so that its results depend on how the entries
    # are divided into leaves, and these among a worker's devices
    sees_arrays: bool = False
    # Whether its state has arrays for a device's parts that no spec can cut from those
    # of the whole model, so that `init` must run inside a map with a model axis
    needs_init_of_parts: bool = False

    def optimizer(self, learning_rate, inject=lambda make: make):
        """Each worker's optimizer, from a rate or a schedule over calls of `update`."""
        if self.local is None:
            return learning_rate
        rate = learning_rate
        if callable(learning_rate):

            def rate(step):
                return learning_rate(self.calls * (step + 1) - 1)

        return inject(self.local)(rate)


def momentum_sgd(momentum):
    """Rate -> SGD with momentum. None if a rate alone means the same."""
    if momentum is None:
        return None
    return functools.partial(optax.sgd, momentum=momentum)


def adamw(learning_rate):
    """optax's AdamW, which needs standard dtype promotion."""
    tx = optax.adamw(learning_rate)

    def update(*args):
        with jax.numpy_dtype_promotion("standard"):
            return tx.update(*args)

    return optax.GradientTransformation(tx.init, update)


def _algorithm(
    build,
    reference,
    shape: Shape = 8,
    finds_optimum=True,
    local=None,
    alone=False,
    calls=1,
    sent=None,
    joins_leaves=False,
    **arguments,
):
    def make(learning_rate, **axes):
        return build(algorithm.optimizer(learning_rate), **arguments, **axes)

    algorithm = Algorithm(
        make,
        reference,
        build,
        arguments,
        shape,
        finds_optimum,
        local=local,
        alone=alone,
        calls=calls,
        sent=sent,
        joins_leaves=joins_leaves,
    )
    return algorithm


def rounds(topology):
    """The topologies of a schedule, or a list of one topology or none."""
    if topology is None:
        return []
    return [topology] if isinstance(topology, dj.topology.Topology) else list(topology)


def _matrices(topology):
    return [one.matrix for one in rounds(topology)]


def _d_psgd(topology, order):
    return _algorithm(
        dj.d_psgd,
        lambda g, x, lr, steps: gossip.d_psgd(
            g, x, _matrices(topology), lr, steps, order=order
        ),
        topology=topology,
        order=order,
    )


def _worker_adamw(topology):
    def local(learning_rate):
        return dj.worker_adamw(learning_rate, weight_decay=0.1)

    return _algorithm(
        dj.d_psgd,
        lambda g, x, lr, steps: worker_adam.gossip(
            g, x, topology.matrix, lr, steps, weight_decay=0.1
        ),
        finds_optimum=False,  # Adam's step size does not depend on the distance
        local=local,
        sent=(80,),
        topology=topology,
        order=ATC,
    )


def _for_workers(topology):
    return _algorithm(
        dj.d_psgd,
        lambda g, x, lr, steps: for_workers.gossip(
            *(g, x, topology.matrix),
            *(for_workers.for_workers(for_workers.adamw(lr), 8), steps),
        ),
        finds_optimum=False,  # Adam's step size does not depend on the distance
        local=lambda learning_rate: dj.for_workers(adamw(learning_rate)),
        sent=(80,),
        topology=topology,
        order=ATC,
    )


def _dsgt(topology, order):
    return _algorithm(
        dj.dsgt,
        lambda g, x, lr, steps: tracking.dsgt(
            g, x, _matrices(topology), lr, steps, order=order
        ),
        topology=topology,
        order=order,
    )


def _detag_bytes(topology, rounds, tracker, period):
    """What a worker on a ring sends in each step, from the bytes of one tracker."""
    interval, fresh_rounds = default_detag.refresh(topology.matrix, rounds)
    return tuple(
        2
        * (tracker * (rounds + fresh_rounds * (t == interval)) + 40 * (t % period == 0))
        for t in range(1, interval + 1)
    )


def _exact_detag(topology, momentum, rounds_taken, **options):
    settings = options.get("rounds"), options.get("gossip_momentum")
    return _algorithm(
        dj.detag,
        lambda g, x, lr, steps: default_detag.detag(
            g, x, topology.matrix, lr, steps, *settings, momentum or 0.0
        ),
        local=momentum_sgd(momentum),
        sent=_detag_bytes(topology, rounds_taken, 40, period=1),
        topology=topology,
        wire_dtype="float64",
        **options,
    )


LEAF_SIZES = 4, 6


def _block_bytes(bits):
    return {4: 32 + 3, 8: 64 + 2}[bits]


def _rounded_all_reduce(bits):
    return _algorithm(
        dj.all_reduce_sgd,
        lambda g, x, lr, steps: integers.all_reduce_sgd(
            g, x, 8, lr, steps, LEAF_SIZES, bits
        ),
        finds_optimum=False,  # the rounding errors of different data do not vanish
        alone=True,
        sent=(2 * 7 * _block_bytes(bits),),
        wire_dtype=f"int{bits}",
    )


def _rounded_detag(bits, **options):
    return _algorithm(
        dj.detag,
        lambda g, x, lr, steps: integers.detag(
            g, x, RING.matrix, lr, steps, LEAF_SIZES, bits, period=4, momentum=0.5
        ),
        local=momentum_sgd(0.5),
        sent=_detag_bytes(RING, 3, _block_bytes(bits), period=4),
        topology=RING,
        **options,
    )


def _published_detag(topology, rounds, momentum, **options):
    return _algorithm(
        dj.detag,
        lambda g, x, lr, steps: tracking.detag(
            g, x, topology.matrix, lr, steps, rounds, momentum=momentum or 0.0
        ),
        local=momentum_sgd(momentum),
        calls=rounds,
        topology=topology,
        as_published=True,
        rounds=rounds,
        **options,
    )


def _local_detag(topology, rounds, local_steps, momentum):
    return _algorithm(
        dj.detag,
        lambda g, x, lr, steps: tracking.local_detag(
            g, x, topology.matrix, lr, steps, rounds, local_steps, momentum
        ),
        local=momentum_sgd(momentum),
        # In each round, the model and the tracker go to two neighbors.
        sent=(0,) * (local_steps - 1) + (rounds * 4 * 40,),
        topology=topology,
        rounds=rounds,
        local_steps=local_steps,
    )


def _defacto(topology, rounds):
    factors = dj.topology.exact_factors(topology)
    return _algorithm(
        dj.defacto,
        lambda g, x, lr, steps: tracking.defacto(
            g, x, factors, lr, steps, rounds or len(factors)
        ),
        alone=True,
        topology=topology,
        rounds=rounds,
    )


C = dj.compression
DIRECTED = dj.topology.exponential(8)


def _negated(compress):
    """Flips signs: the papers subtract updates, the library adds them."""
    return lambda t, i, v: -compress(t, i, -v)


def _feedback(build, compressor, detach, period=1, momentum=0.9, **more):
    """A variant of error feedback."""
    arguments = {"compressor": compressor, "period": period, **more}
    if build is not dj.ef_sgd:
        arguments["detach"] = detach
    return _algorithm(
        build,
        lambda g, x, lr, steps: (
            compression.def_sgd(
                *(g, x, 8, lr, steps, _negated(dense(compressor))),
                *(detach, momentum, period),
            ).params
        ),
        local=momentum_sgd(momentum),
        **arguments,
    )


def _double_squeeze(momentum):
    """Sends the largest entry of each part, and the signs of the means."""
    return _algorithm(
        dj.ef_sgd,
        lambda g, x, lr, steps: compression.double_squeeze(
            *(g, x, 8, lr, steps, lambda v: compression.top_k(v, 1)),
            *(compression.sign, momentum),
        ),
        local=momentum_sgd(momentum),
        compressor=C.bidirectional(C.top_k(1e3), C.sign(), balance=False),
    )


def _sparta(compressor, momentum):
    draw = dense(compressor)
    return _algorithm(
        dj.sparta,
        lambda g, x, lr, steps: compression.sparta(
            g, x, 8, lr, steps, lambda t: draw(t, 0, np.ones(10)) > 0, momentum
        ),
        local=momentum_sgd(momentum),
        compressor=compressor,
    )


def _demo(k, decay, weight_decay):
    return _algorithm(
        dj.demo,
        lambda g, x, lr, steps: compression.demo(
            g, x, 8, lr, steps, [(4,), (2, 3)], k, decay, weight_decay
        ),
        finds_optimum=False,  # the steps do not become shorter
        alone=True,
        k=k,
        decay=decay,
        weight_decay=weight_decay,
    )


def _cser(compressor, reset_compressor, period):
    return _algorithm(
        dj.cser,
        lambda g, x, lr, steps: (
            compression.cser(
                *(g, x, 8, lr, steps),
                dense(compressor, lambda key: jax.random.split(key)[0]),
                dense(reset_compressor, lambda key: jax.random.split(key)[1]),
                period,
                0.9,
            ).params
        ),
        local=momentum_sgd(0.9),
        compressor=compressor,
        reset_compressor=reset_compressor,
        period=period,
    )


def _choco(topology, compressor, consensus_rate, order="adapt_then_combine"):
    return _algorithm(
        dj.choco_sgd,
        lambda g, x, lr, steps: (
            compression.choco_sgd(
                *(g, x, topology.matrix, lr, steps, dense(compressor)),
                *(consensus_rate, 0.0, order),
            ).params
        ),
        order=order,
        topology=topology,
        compressor=compressor,
        consensus_rate=consensus_rate,
    )


def _beer(topology, compressor, consensus_rate):
    return _algorithm(
        dj.beer,
        lambda g, x, lr, steps: tracking.beer(
            *(g, x, topology.matrix, lr, steps),
            *([dense(compressor), dense(compressor, seed=1)], consensus_rate),
        ),
        topology=topology,
        compressor=compressor,
        consensus_rate=consensus_rate,
    )


def _ef21(compressor):
    return _algorithm(
        dj.ef21,
        lambda g, x, lr, steps: compression.ef21(g, x, 8, lr, steps, dense(compressor)),
        alone=True,
        compressor=compressor,
    )


def only(part, g, shape):
    """The gradients of some parameters, which do not depend on the others."""

    def gradient(t, i, y):
        full = np.zeros(10)
        full[part] = y.ravel()
        return g(t, i, full)[part].reshape(shape)

    return gradient


def _ef21m(optimizer, compressor, momentum, axis_name="workers"):
    """EF21 with an average of gradients."""
    ef21 = dj.ef21(optimizer, compressor, axis_name=axis_name)
    return optax.chain(optax.ema(momentum, debias=False), ef21)


def _arc_top_k(compressor, momentum):
    """Sends the whole bias, and one row of the kernel, [2, 3]."""

    def sketch(t, leaf, columns):
        key = jax.random.split(jax.random.fold_in(jax.random.key(0), t))[leaf]
        return np.asarray(compressor.sketch(key, np.eye(columns, dtype=np.float32)))

    def reference(g, x, lr, steps):
        # The bias is a matrix of one row.
        parts = (slice(0, 4), (1, 4)), (slice(4, 10), (2, 3))
        paths = [
            compression.arc_ef21m(
                *(only(part, g, shape), x[part].reshape(shape), 8, lr, steps),
                *(compressor.ratio, lambda t, i=i, n=shape[1]: sketch(t, i, n)),
                momentum,
            ).reshape(steps + 1, 8, -1)
            for i, (part, shape) in enumerate(parts)
        ]
        return np.concatenate(paths, axis=-1)

    return _algorithm(
        _ef21m,
        reference,
        alone=True,
        # One vector of ten parameters is not compressed. The rest tells which are idle.
        sent=(70 + 2 * 7,),
        compressor=compressor,
        momentum=momentum,
    )


def _powersgd(g, x, lr, steps):
    """Sends the whole bias, and the kernel, [2, 3], as two factors of rank 1."""
    bias, kernel = slice(0, 4), slice(4, 10)
    with jax.enable_x64(True):
        # Compiled as a whole, like the algorithm: XLA then rounds the random float32
        # numbers in the same way.
        q0 = np.asarray(jax.jit(lambda: C.low_rank(1).start(np.zeros((2, 3))))())
    whole = compression.def_sgd(
        only(bias, g, (4,)), x[bias], 8, lr, steps, lambda t, i, v: v, 0.0, 0.5
    ).params
    thin = compression.powersgd(
        only(kernel, g, (2, 3)), x[kernel].reshape(2, 3), 8, lr, steps, 1, q0, 0.5
    ).params
    return np.concatenate([whole, thin.reshape(*thin.shape[:2], 6)], axis=-1)


def _k_gt(topology, period):
    return _algorithm(
        dj.k_gt,
        lambda g, x, lr, steps: tracking.k_gt(
            g, x, _matrices(topology), lr, steps, period
        ),
        topology=topology,
        period=period,
    )


def _slowmo(period, slow_rate, slow_momentum):
    return _algorithm(
        dj.slowmo,
        lambda g, x, lr, steps: local_updates.slowmo(
            *(g, x, 8, lr, steps, period, slow_rate, slow_momentum, 0.0)
        ),
        period=period,
        slow_rate=slow_rate,
        slow_momentum=slow_momentum,
    )


def _diloco(period, fragments, topology=None, **overlap):
    # The first of two fragments has entries 0 and 2 of the bias, and the first row of
    # the kernel.
    halves = [[0, 2, 4, 5, 6], [1, 3, 7, 8, 9]]
    parts = {1: [np.arange(10)], 2: halves}[fragments]
    return _algorithm(
        dj.diloco,
        lambda g, x, lr, steps: local_updates.diloco(
            *(g, x, 8, lr, steps, period, 0.7, 0.9, parts),
            matrices=topology and [each.matrix for each in topology],
            **overlap,
        ),
        finds_optimum=False,  # Adam's step size does not depend on the distance
        local=adamw,
        period=period,
        fragments=fragments,
        topology=topology,
        **overlap,
    )


# Bytes of an exchange of `send_less`: twice a part of two bit planes and two magnitudes
# to seven workers, and an all-reduce of two numbers.
TWO_BITS = 2 * 7 * (2 + 2 * 4)
EXCHANGE = TWO_BITS + 2 * 7 / 8 * (2 * 4)
# The correction also tells which rows are idle: twice one byte to seven workers.
CORRECTION = TWO_BITS + 2 * 7


SHAPES = [(4,), (2, 3)]  # of the trajectories' leaves
# Pairs of a worker's optimizer and its reference, both from the learning rate.
PLAIN = None, for_workers.sgd
HEAVY_BALL = momentum_sgd(0.5), functools.partial(for_workers.sgd, momentum=0.5)
ADAMW = adamw, for_workers.adamw


def _send_less(optimizers, ratio, different_data=False, **fields):
    """tests/algorithms/test_send_less.py has larger leaves, and rows that decay."""
    local, reference = optimizers
    return _algorithm(
        dj.send_less,
        lambda g, x, lr, steps: (
            send_less.send_less(
                g, x, 8, reference(lr), steps, ratio, SHAPES, different_data
            ).params
        ),
        local=local,
        joins_leaves=True,
        ratio=ratio,
        different_data=different_data,
        **fields,
    )


# Bytes of a fragment of one block: two bit planes and two levels to seven workers, in
# both directions; on the way back with an agreement and two norms.
FRAGMENT = 7 * (2 * (2 * 2 + 2 * 2) + 2 + 2 * 4)


def _streamed(optimizer, period, num_steps, axis_name="workers"):
    exchange = dj.stream_changes(
        period=period, fragments=1, num_steps=num_steps, axis_name=axis_name
    )
    return optax.chain(optimizer, exchange)


def _stream_changes(period, num_steps):
    """tests/transforms/test_streaming.py has models of several fragments."""
    fragments = [streaming.blocks_of(SHAPES)]
    return _algorithm(
        _streamed,
        lambda g, x, lr, steps: (
            streaming.stream_changes(
                g, x, 8, lr, steps, fragments, period, num_steps=num_steps, momentum=0.5
            ).params
        ),
        # Nobody keeps the error of the compressed mean, which lasting differences bias.
        finds_optimum=False,
        local=momentum_sgd(0.5),
        sent=(FRAGMENT, *[0] * (period - 1)),
        joins_leaves=True,
        period=period,
        num_steps=num_steps,
    )


# Bytes of a tile of one row: two bit planes, two levels, and a growth to seven workers,
# in both directions; on the way back with an agreement.
TILE = 7 * (2 * (2 * 2 + 2 * 2 + 2) + 2)


def _flat(optimizers, ratio, turns, num_steps, different_data=False, **fields):
    """`turns` has the period, and with streaming the fragments, of `SHAPES`."""
    local, reference = optimizers
    is_streamed = len(turns) > 1
    return _algorithm(
        dj.send_less,
        lambda g, x, lr, steps: send_less.with_flat_rule(
            flat_streaming if is_streamed else flat,
            *(g, x, 8, reference(lr), steps, SHAPES, turns, num_steps, different_data),
        ),
        local=local,
        joins_leaves=True,  # All leaves set its period.
        ratio=ratio,
        num_steps=num_steps,
        different_data=different_data,
        **{"streaming": True} if is_streamed else {"outer": "flat"},
        **fields,
    )


def _mll(shape, hubs, shares, rates, tau, q):
    """Hubs and workers. The active workers are drawn as in the library."""
    sizes = tuple(shape.values())
    table = np.full(sizes, 1 / 8) if shares is None else np.array(shares)
    p = np.broadcast_to(np.float32(rates), sizes).ravel()

    def operates(t, i):
        key = jax.random.fold_in(jax.random.key(0), t)
        return np.asarray(jax.random.uniform(key, sizes, np.float32)).ravel()[i] < p[i]

    def reference(g, x, lr, steps):
        matrix = local_updates.hub_matrix(hubs.matrix, table.sum(1))
        return local_updates.multi_level(
            g, x, matrix, table, operates, lr, steps, tau, q
        )

    return _algorithm(
        dj.mll_sgd,
        reference,
        shape=shape,
        finds_optimum=False,  # finds the optimum weighted by shares and rates
        hub_topology=hubs,
        tau=tau,
        q=q,
        rates=rates,
        shares=shares,
    )


def _hl(shares):
    def reference(g, x, lr, steps):
        table = np.full((2, 4), 1 / 8) if shares is None else np.array(shares)
        matrix = np.tile(table.sum(1), (2, 1))
        return local_updates.multi_level(
            g, x, matrix, table, lambda t, i: True, lr, steps, 2, 3
        )

    return _algorithm(
        dj.hl_sgd,
        reference,
        shape={"hub": 2, "worker": 4},
        num_hubs=2,
        tau=2,
        q=3,
        shares=shares,
    )


def _mtgc(shape, tau, q):
    return _algorithm(
        dj.mtgc,
        lambda g, x, lr, steps: local_updates.mtgc(
            g, x, *shape.values(), lr, steps, tau, q
        ),
        shape=shape,
        finds_optimum=False,  # some drift remains
        # An average of 40 bytes in a hub of four, and every third time another one, and
        # one between two hubs of the worker's part, which is padded to 12 bytes.
        sent=(0, 60, 0, 60, 0, 60 + 72 + 12),
        tau=tau,
        q=q,
    )


UNEVEN = np.array([[1, 2], [3, 4], [5, 0], [7, 8]]) / 30
PUSH = dj.topology.from_graph(
    nx.DiGraph([(i, (i + k) % 8) for i in range(8) for k in (1, 2 + i % 3)]),
    weights="push",
)


def _sgp(topology, momentum):
    return _algorithm(
        dj.sgp,
        lambda g, x, lr, steps: local_updates.sgp(
            g, x, _matrices(topology), lr, steps, momentum or 0.0
        ),
        local=momentum_sgd(momentum),
        topology=topology,
    )


def _robust(optimizer, topology, radius=None, axis_name="workers"):
    """Clipped or trimmed gossip after an optimizer or plain SGD."""
    if not isinstance(optimizer, optax.GradientTransformation):
        optimizer = optax.sgd(optimizer)
    if radius is None:
        exchange = dj.trimmed_gossip(topology, axis_name=axis_name)
    else:
        exchange = dj.clipped_gossip(topology, radius=radius, axis_name=axis_name)
    return optax.chain(optimizer, exchange)


def _fed_prox(optimizer, strength, period, axis_name="workers"):
    """Local SGD with a proximal term."""
    local = dj.local_sgd(optimizer, period=period, axis_name=axis_name)
    return optax.chain(dj.proximal_term(strength, period=period), local)


def _qg(topology, momentum, factor, nesterov=False):
    return _algorithm(
        dj.qg_dsgdm,
        lambda g, x, lr, steps: local_updates.qg_dsgdm(
            *(g, x, _matrices(topology), lr, steps),
            *(momentum, 1 - momentum if factor is None else factor, nesterov),
        ),
        topology=topology,
        momentum=momentum,
        factor=factor,
        nesterov=nesterov,
    )


# Trajectories cover the start-up of this trace; its length serves the longest tests.
SPEEDS = dj.traces.from_speeds([1, 1, 1.5, 2, 2, 3, 1, 4], 5000, jitter=0.2)
# Each of the first eight gradients comes from another worker.
SIMILAR = dj.traces.from_speeds(np.linspace(1, 1.9, 8), 5000)


def _apam(trace, **options):
    def reference(g, x, lr, steps):
        ticks = trace.workers[:steps], trace.staleness[:steps]
        path = asynchronous.replay(
            x, lambda w, x, k: g(k, w, x), *ticks, asynchronous.amsgrad(lr, **options)
        )
        return asynchronous.held(path, trace.workers, trace.staleness, 8)

    return _algorithm(
        dj.apam,
        reference,
        finds_optimum=False,
        trace=trace,
        **options,
    )


def _master(name, trace, number, finds_optimum, **options):
    """Ringmaster or Ringleader; `number` is their own argument."""
    momentum = 0.5

    def _build(optimizer, trace, number, axis_name="workers"):
        master = getattr(dj, name)(optimizer, number)
        return dj.asynchronous(master, trace, axis_name=axis_name)

    def reference(g, x, lr, steps):
        path = getattr(asynchronous, name)(
            *(x, lambda w, x, k: g(k, w, x), trace.workers[:steps], 8, lr),
            momentum=momentum,
            **options,
        )
        return asynchronous.held(path, trace.workers, trace.staleness, 8)

    return _algorithm(
        _build,
        reference,
        finds_optimum=finds_optimum,
        local=momentum_sgd(momentum),
        sent=(70,),
        trace=trace,
        number=number,
    )


def _predicting_master(optimizer, trace, steps, axis_name="workers"):
    master = dj.weight_prediction(optimizer, steps)
    return dj.asynchronous(master, trace, axis_name=axis_name)


def _weight_prediction(trace, steps_ahead, momentum):
    def reference(g, x, lr, steps):
        _, handed_out = asynchronous.predicted_replay(
            *(x, lambda w, x, k: g(k, w, x)),
            *(trace.workers[:steps], trace.staleness[:steps]),
            *(asynchronous.momentum_sgd(lr, momentum), steps_ahead),
        )
        return asynchronous.held(handed_out, trace.workers, trace.staleness, 8)

    return _algorithm(
        _predicting_master,
        reference,
        finds_optimum=False,  # slow workers count less
        local=momentum_sgd(momentum),
        sent=(70,),
        trace=trace,
        steps=steps_ahead,
    )


CTA, ATC = "combine_then_adapt", "adapt_then_combine"

ALGORITHMS = {
    "all_reduce_sgd": _algorithm(
        dj.all_reduce_sgd,
        lambda g, x, lr, steps: averaging.all_reduce_sgd(g, x, 8, lr, steps),
        alone=True,
    ),
    "d_psgd": _d_psgd(RING, CTA),
    "d_psgd_atc": _d_psgd(RING, ATC),
    "d_psgd_exponential": _d_psgd(dj.topology.exponential(8), CTA),
    "d_psgd_complete": _d_psgd(dj.topology.complete(8), ATC),
    "d_psgd_one_peer": _d_psgd(ONE_PEER, CTA),
    "d_psgd_atc_schedule": _d_psgd(SCHEDULE, ATC),
    "d_psgd_atc_negative": _d_psgd(FAST_STAR, ATC),
    "worker_adamw": _worker_adamw(RING),
    "for_workers": _for_workers(RING),
    "clipped_gossip": _algorithm(
        _robust,
        lambda g, x, lr, steps: gossip.clipped_gossip(
            g, x, RING.matrix, lr, steps, 0.25
        ),
        finds_optimum=False,  # clipping differences of unequal sizes moves the mean
        sent=(80,),
        joins_leaves=True,
        topology=RING,
        radius=0.25,
    ),
    "trimmed_gossip": _algorithm(
        _robust,
        lambda g, x, lr, steps: gossip.trimmed_gossip(
            g, x, EXPONENTIAL.matrix, lr, steps, 1
        ),
        finds_optimum=False,  # the extreme values of unequal workers do not count
        sent=(120,),
        topology=EXPONENTIAL,
    ),
    "d2": _algorithm(
        dj.d2,
        lambda g, x, lr, steps: gossip.d2(g, x, [LAZY.matrix], lr, steps),
        topology=LAZY,
        order=ATC,
    ),
    "extra": _algorithm(
        dj.d2,
        lambda g, x, lr, steps: gossip.extra(g, x, [LAZY.matrix], lr, steps),
        topology=LAZY,
        order=CTA,
        sent=(80,),
    ),
    "dsgt": _dsgt(RING, CTA),
    "dsgt_atc": _dsgt(RING, ATC),
    "dsgt_schedule": _dsgt(SCHEDULE, CTA),
    "dsgt_atc_one_peer": _dsgt(ONE_PEER, ATC),
    # Each neighbor gets the tracker in each round, here three, and the model once.
    "detag_exact": _exact_detag(RING, 0.5, 3),
    "detag_exact_lazy": _exact_detag(RING.lazy(0.25), None, 8),
    "detag_exact_given": _exact_detag(RING, None, 2, rounds=2, gossip_momentum=0.1),
    "detag": _published_detag(RING, 4, None),
    "detagm": _published_detag(RING, 3, 0.9),
    "detagm_phase_end": _published_detag(RING, 3, 0.9, when="phase_end"),
    "detag_local_steps": _local_detag(RING, 2, 3, 0.5),
    "defacto": _defacto(RING, None),
    "defacto_tree": _defacto(dj.topology.path(8), 2),
    "ef_sgd_block": _feedback(dj.ef_sgd, C.random_block(2), 0.0),
    "ef_sgd_random_k_period": _feedback(dj.ef_sgd, C.random_k(2), 0.0, period=2),
    "ef_sgd_sign": _feedback(dj.ef_sgd, C.sign(), 0.0, momentum=0.0),
    "ef_sgd_top_one": _feedback(dj.ef_sgd, C.top_one(2), 0.0),
    "ef_sgd_bidirectional": _double_squeeze(0.5),
    "def_a_block": _feedback(dj.detached_sgd, C.random_block(3), 0.3, variant="DEF-A"),
    "def_a_top_k_period": _feedback(
        dj.detached_sgd, C.top_k(ratio=2), 0.5, variant="DEF-A", period=3
    ),
    "step_ahead_whole": _feedback(
        dj.detached_sgd,
        C.top_k(ratio=3, whole_model=True),
        1.0,
        variant="DEF-A",
        momentum=0.5,
    ),
    "def_averaged": _feedback(dj.detached_sgd, C.random_block(2), 0.3, variant="DEF"),
    "detached_sgd": _feedback(dj.detached_sgd, C.random_block(2), 0.4, variant="DEF-A"),
    "partial_feedback": _algorithm(
        dj.detached_sgd,
        lambda g, x, lr, steps: (
            compression.pef_sgd(
                g, x, 8, lr, steps, dense(C.random_block(2)), 0.3, 0.9, 0.9
            ).params
        ),
        local=momentum_sgd(0.9),
        compressor=C.random_block(2),
        variant="DEF-A",
        detach=0.3,
        feedback=0.9,
    ),
    "sgd_ia": _algorithm(
        dj.sgd_ia,
        lambda g, x, lr, steps: (
            compression.sgd_ia(g, x, 8, lr, steps, 0.25, 0.3, 0.9).params
        ),
        local=momentum_sgd(0.9),
        ratio=4.0,
    ),
    "cser": _cser(C.random_block(2), C.identity(), 2),
    "sparta": _sparta(C.random_k(4), 0.9),
    # With fewer than four frequencies, sign() could decide by rounding alone.
    "demo": _demo(4, 0.9, 0.1),
    "choco_sgd_top_k": _choco(DIRECTED, C.top_k(ratio=2), 0.5),
    "choco_sgd_top_one": _choco(RING, C.top_one(2), 0.5),
    "choco_sgd_quantize": _choco(RING, C.quantize(4), 0.3),
    "choco_sgd_cta": _choco(RING, C.top_k(ratio=2), 0.3, CTA),
    "beer": _beer(LAZY, C.random_block(2), 0.3),
    "beer_top_k": _beer(LAZY, C.top_k(ratio=2), 0.3),
    "ef21": _ef21(C.top_k(ratio=2)),
    "arc_top_k": _arc_top_k(C.arc_top_k(2, rank=1), 0.5),
    "powersgd": _algorithm(
        dj.powersgd, _powersgd, local=momentum_sgd(0.5), alone=True, rank=1
    ),
    "local_sgd": _algorithm(
        dj.local_sgd,
        lambda g, x, lr, steps: local_updates.local_sgd(g, x, 8, lr, steps, 4),
        period=4,
    ),
    "fed_prox": _algorithm(
        _fed_prox,
        lambda g, x, lr, steps: local_updates.fed_prox(g, x, 8, lr, steps, 4, 0.5),
        sent=(0, 0, 0, 70),
        strength=0.5,
        period=4,
    ),
    "led": _algorithm(
        dj.d2,
        lambda g, x, lr, steps: local_updates.led(g, x, LAZY.matrix, lr, steps, 3),
        topology=LAZY,
        period=3,
    ),
    "scaffold": _algorithm(
        dj.scaffold,
        lambda g, x, lr, steps: local_updates.led(
            g, x, np.full((8, 8), 1 / 8), lr, steps, 4
        ),
        period=4,
    ),
    "k_gt": _k_gt(RING, 3),
    "k_gt_one_peer": _k_gt(ONE_PEER, 2),
    "slowmo": _slowmo(3, 0.8, 0.4),
    "diloco": _diloco(4, 1),
    "diloco_fragments": _diloco(5, 2),
    "diloco_streaming": _diloco(7, 2, delay=2, blend=0.25),
    "noloco": _diloco(3, 1, dj.topology.random_matching(8, 4)),
    "noloco_streaming": _diloco(7, 2, dj.topology.random_matching(8, 4), delay=2),
    # With 16 gradients per period, the rule is the plain mean.
    "send_less": _send_less(HEAVY_BALL, 30, sent=(0, EXCHANGE)),
    # With 72 gradients per period, the rule flattens, and shortens the local steps.
    "send_less_long_period": _send_less(
        ADAMW, 130, finds_optimum=False, sent=(*[0] * 8, EXCHANGE)
    ),
    "send_less_different_data": _send_less(
        PLAIN, 30, True, sent=(0, 0, 0, EXCHANGE + CORRECTION)
    ),
    # With a period of 5, the correction has the strength 0.89, and some drift remains.
    "send_less_weak_correction": _send_less(
        PLAIN, 35, True, finds_optimum=False, sent=(0, 0, 0, 0, EXCHANGE + CORRECTION)
    ),
    # The flat rule alone corrects no lasting differences of the data.
    "send_less_flat": _flat(PLAIN, 4, [3], 22, finds_optimum=False, sent=(0, TILE)),
    "send_less_flat_different_data": _flat(
        PLAIN, 2, [3], 22, True, sent=(0, TILE + CORRECTION)
    ),
    "send_less_streaming": _flat(
        PLAIN, 2, [2, 2], 15, finds_optimum=False, sent=(TILE,)
    ),
    "send_less_streaming_different_data": _flat(
        HEAVY_BALL, 1, [2, 2], 15, True, sent=(TILE + CORRECTION,)
    ),
    "stream_changes": _stream_changes(3, 15),
    "mll_sgd": _mll({"hub": 4, "worker": 2}, dj.topology.path(4), None, 0.7, 2, 3),
    "mll_sgd_uneven": _mll(
        *({"hub": 4, "worker": 2}, dj.topology.ring(4), UNEVEN),
        *([[0.5, 1.0], [0.3, 0.8], [0.9, 0.4], [1.0, 0.6]], 3, 2),
    ),
    "mll_sgd_two_hubs": _mll(
        *({"hub": 2, "worker": 4}, dj.topology.path(2).lazy(0.6)),
        *(UNEVEN.reshape(2, 4), 0.6, 1, 2),
    ),
    "hl_sgd": _hl(None),
    "hl_sgd_uneven": _hl(UNEVEN.reshape(2, 4)),
    "mtgc": _mtgc({"hub": 2, "worker": 4}, 2, 3),
    "sgp": _sgp(PUSH, None),
    "sgp_one_peer": _sgp(ONE_PEER, 0.5),
    "apam": _apam(SPEEDS, b2=0.99),
    "apam_delayed": _apam(
        dj.traces.uniform_delay(9, 5000, num_workers=8), weight_decay=0.1
    ),
    "weight_prediction": _weight_prediction(SPEEDS, 2.5, 0.5),
    # There, slow workers count less.
    "ringmaster": _master("ringmaster", SPEEDS, 6, False, threshold=6),
    "ringleader": _master("ringleader", SIMILAR, 8, True),
    "qg_dsgdm": _qg(RING, 0.9, None),
    "qg_dsgdm_schedule": _qg(SCHEDULE, 0.6, 0.3, nesterov=True),
    "all_reduce_int4": _rounded_all_reduce(4),
    "all_reduce_int8": _rounded_all_reduce(8),
    "detag_default": _rounded_detag(8),
    "detag_int4": _rounded_detag(4, wire_dtype="int4"),
}

VARIANTS = (
    "d_psgd_atc_negative",
    "def_averaged",
    "detached_sgd",
    "ef_sgd_random_k_period",
    "def_a_top_k_period",
    "step_ahead_whole",
    "partial_feedback",
    "ef_sgd_bidirectional",
    "ef_sgd_top_one",
    "demo",
    "sparta",
    "beer_top_k",
    "choco_sgd_cta",
    "choco_sgd_top_one",
    "choco_sgd_quantize",
    "diloco_fragments",
    "diloco_streaming",
    "k_gt_one_peer",
    "noloco_streaming",
    "send_less_weak_correction",
    "send_less_flat_different_data",
    "hl_sgd_uneven",
    "apam_delayed",
    "qg_dsgdm_schedule",
    "detag_exact_lazy",
    "detag_exact_given",
    "all_reduce_int8",
    "detag_int4",
)


def _mark(*names, **fields):
    """Sets fields of some algorithms."""
    ALGORITHMS.update({name: ALGORITHMS[name]._replace(**fields) for name in names})


_mark(*VARIANTS, variant=True)
_mark(
    *("ef_sgd_random_k_period", "def_a_top_k_period", "sgd_ia"),
    *("apam", "apam_delayed", "ringmaster", "ringleader", "weight_prediction"),
    replaced="undone",
)
_mark(
    *("def_a_block", "def_averaged", "detached_sgd", "partial_feedback", "slowmo"),
    *("diloco", "diloco_fragments", "diloco_streaming", "noloco", "noloco_streaming"),
    replaced="amplified",
)
_mark(
    "send_less_streaming", "send_less_streaming_different_data", replaced="mostly kept"
)
# Public models start at 0, and each worker rounds its own at random.
_mark("choco_sgd_quantize", rests=False)
_mark(
    *("d_psgd", "d_psgd_atc", "d_psgd_complete", "d_psgd_atc_schedule"),
    *("dsgt", "dsgt_atc", "dsgt_schedule", "detag", "detagm", "detagm_phase_end"),
    *("choco_sgd_top_one", "choco_sgd_quantize", "choco_sgd_cta", "beer", "beer_top_k"),
    *("local_sgd", "fed_prox", "diloco_streaming", "noloco", "noloco_streaming"),
    *("detag_exact", "detag_exact_lazy", "detag_exact_given"),
    *("detag_default", "detag_int4", "detag_local_steps"),
    *("worker_adamw", "for_workers"),
    *("all_reduce_sgd", "all_reduce_int4", "all_reduce_int8", "sgd_ia"),
    takes_active=True,
)
_mark("slowmo", "diloco", "diloco_fragments", takes_active=True, forgets=True)
_mark(
    *(name for name, x in ALGORITHMS.items() if "compressor" in x.arguments),
    *(name for name, x in ALGORITHMS.items() if x.build is dj.send_less),
    *(name for name, x in ALGORITHMS.items() if x.arguments.get("fragments", 1) > 1),
    *("all_reduce_int4", "all_reduce_int8", "detag_default", "detag_int4"),
    *("demo", "powersgd", "stream_changes"),
    sees_arrays=True,
)
_mark("powersgd", "ringleader", needs_init_of_parts=True)

# The papers and the recommended calls, which run the costly shared tests. D-GraB orders
# examples, so it is in `subjects.py`.
CENTRAL = (
    *("detag_default", "detagm", "def_a_block", "apam", "mll_sgd"),
    *("send_less", "all_reduce_int4"),
)
