"""The law "Keys".

What draws different numbers for the examples of a batch under `jit` does so for the
workers. What an optimizer draws stays equal.

There are three exceptions, each with a test at the end of this file.
"""

import dataclasses
import functools
import random
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx, struct
from flax.training.train_state import TrainState

import decentral_jax as dj
from tests.support.laws import LARGE_RUN
from tests.support.layouts import first_devices

pytestmark = pytest.mark.usefixtures("standard_promotion")

N = 4
PARAMS = {"w": np.ones(3, np.float32)}


class Pair(NamedTuple):
    weights: Any
    rng: Any


class Variables(NamedTuple):
    params: Any
    rng: Any


class Training(NamedTuple):
    weights: Any
    optimizer: Any
    rng: Any


@struct.dataclass
class Record:
    weights: Any
    rng: Any


class WithKey(TrainState):
    rng: Any


KINDS = {
    "typed": jax.random.key,
    "raw": jax.random.PRNGKey,
    "typed rbg": functools.partial(jax.random.key, impl="rbg"),
    "raw rbg": functools.partial(jax.random.PRNGKey, impl="rbg"),
}
STACKS = [(), (), (2,), (2, 4)]

# Containers of a key, which may also hold some weights.
CONTAINERS = {
    "bare": lambda weights, key: key,
    "dictionary": lambda weights, key: {"weights": weights, "rng": key},
    "other name": lambda weights, key: {"weights": weights, "sampler": key},
    "tuple": lambda weights, key: (weights, key),
    "list": lambda weights, key: [key, weights],
    "named tuple": Pair,
    "dataclass": Record,
}

ALGORITHMS = {
    "all_reduce_sgd": dj.all_reduce_sgd,
    "d_psgd": lambda tx: dj.d_psgd(tx, dj.topology.ring(N)),
    "local_sgd": lambda tx: dj.local_sgd(tx, period=2),
    "detag": lambda tx: dj.detag(tx, dj.topology.ring(N)),
    "send_less": lambda tx: dj.send_less(tx, ratio=30),
}

# Where a transformation that draws is, relative to an algorithm.
INSIDE = {
    "alone": lambda wrap, own: wrap(own),
    "first": lambda wrap, own: wrap(optax.chain(own, optax.adam(0.1))),
    "last": lambda wrap, own: wrap(optax.chain(optax.adam(0.1), own)),
    "named": lambda wrap, own: wrap(optax.named_chain(("a", optax.sgd(1)), ("b", own))),
}
PLACES = INSIDE | {
    "before": lambda wrap, own: optax.chain(own, wrap(optax.adam(0.1))),
    "after": lambda wrap, own: optax.chain(wrap(optax.adam(0.1)), own),
    "named after": lambda wrap, own: optax.named_chain(
        ("a", wrap(optax.sgd(1))), ("b", own)
    ),
}

# Trees of the optimizer's state and the program's key. The first ones are the usual.
USUAL = {
    "triple": lambda state, key: (PARAMS, state, key),
    "key first": lambda state, key: [key, PARAMS, state],
    "nested": lambda state, key: ((PARAMS, state), key),
    "dictionary": lambda state, key: {"model": PARAMS, "adam": state, "rng": key},
    "named tuple": lambda state, key: Training(PARAMS, state, key),
    "variables": lambda state, key: (Variables(PARAMS, key), state),
    "train state": lambda state, key: WithKey(0, None, PARAMS, None, state, key),
}
TREES = USUAL | {
    "pair": lambda state, key: (state, key),
    "among weights": lambda state, key: (Pair(PARAMS, key), state),
    "inner pair": lambda state, key: (PARAMS, (state, key)),
    "beside a teacher": lambda state, key: (PARAMS, (Variables(PARAMS, key), state)),
}

LAYOUTS = {
    "one device": lambda: dj.Workers(N, jax.devices()[:1]),
    "one each": lambda: dj.Workers(N, first_devices(N)),
    "folded hubs": lambda: dj.Workers({"hub": 2, "worker": 2}, jax.devices()[:2]),
    "explicit": lambda: dj.Workers(
        N, first_devices(2 * N), inner={"fsdp": 2}, explicit=True
    ),
}


@functools.cache
def workers_in(layout):
    return LAYOUTS[layout]()


def keys_of(kind, stack, seed):
    key = KINDS[kind](seed)
    if not stack:
        return key
    if kind != "raw rbg":
        return jax.random.split(key, stack)
    return jax.random.key_data(keys_of("typed rbg", stack, seed))


def bits(keys):
    """Draws one number from each key of an array."""
    if keys.dtype == jnp.uint32:
        impl = "rbg" if keys.shape[-1] == 4 else None
        keys = jax.random.wrap_key_data(keys, impl=impl)
    return jnp.stack([jax.random.bits(key) for key in keys.ravel()])


@functools.cache
def drawing(workers):
    return workers.spmd(bits)


def draws(workers, keys):
    """Returns a row of numbers for each worker."""
    return workers.gather(drawing(workers)(keys)).reshape(N, -1)


def copy_of(array, tree, copies):
    [found] = [
        copy
        for x, copy in zip(*map(jax.tree.leaves, (tree, copies)), strict=True)
        if x is array
    ]
    return found


@dataclasses.dataclass
class Case:
    """A program with a key, whose optimizer may have one, too."""

    kind: str
    stack: tuple[int, ...]
    container: str
    tree: str
    algorithm: str
    place: str | None  # of the optimizer's transformation that draws
    own_container: str
    has_moments: bool  # in that transformation's state

    @classmethod
    def draw(cls, seed):
        rng = random.Random(seed)
        choices = KINDS, STACKS, CONTAINERS, [*TREES, *USUAL], ALGORITHMS
        choices += [*PLACES, *INSIDE, None, None], CONTAINERS, [False, True]
        return cls(*(rng.choice(list(each)) for each in choices))

    def opt_state(self, key):
        wrap = ALGORITHMS[self.algorithm]
        if self.place is None:
            return wrap(optax.adam(0.1)).init(PARAMS)

        def init(params):
            moments = jax.tree.map(jnp.zeros_like, params) if self.has_moments else None
            return CONTAINERS[self.own_container](moments, key)

        own = optax.GradientTransformation(init, optax.identity().update)
        return PLACES[self.place](wrap, own).init(PARAMS)

    @property
    def is_clear(self):
        """Whether the tree leaves no doubt, so that it must not be refused."""
        is_named = self.container in ("dictionary", "named tuple", "dataclass")
        is_key = self.kind.startswith("typed") or is_named
        return is_key and self.tree in USUAL and self.place in (*INSIDE, None)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=[pytest.mark.slow] * (seed >= 2))
        for seed in range(1000 if LARGE_RUN else 60)
    ],
)
def test_replicated_keys(seed):
    case = Case.draw(seed)
    workers = workers_in("one each" if "rbg" in case.kind else "one device")
    key, own_key = (keys_of(case.kind, case.stack, 2 * seed + i) for i in range(2))
    held, opt_state = CONTAINERS[case.container](None, key), case.opt_state(own_key)
    tree = TREES[case.tree](opt_state, held)
    try:
        copies = workers.replicate(tree)
    except ValueError as error:
        if case.is_clear or "PRNG key" not in str(error):
            raise
        print("refused:", case)
        tree = {"params": PARAMS, "opt_state": opt_state, "key": held}  # the remedies
        copies = workers.replicate(tree)

    numbers = draws(workers, copy_of(key, tree, copies))
    assert len(np.unique(numbers)) == numbers.size, case
    if case.place is not None:
        numbers = draws(workers, copy_of(own_key, tree, copies))
        assert (numbers == numbers[0]).all(), case


def dropout(seed):
    return nnx.Sequential(nnx.Dropout(0.5, rngs=nnx.Rngs(seed)))


def from_forks(rngs, x):
    with nnx.split_rngs(rngs, splits=2):
        return nnx.vmap(lambda rngs: rngs.bernoulli(0.5, x.shape))(rngs)[1]


# How to make a shared argument from a seed, and how a step draws from it.
SHARED = {
    "parts": (lambda seed: nnx.split(dropout(seed)), lambda s, x: nnx.merge(*s)(x)),
    "model": (dropout, lambda model, x: model(x)),
    "inner jit": (dropout, nnx.jit(lambda model, x: model(x))),
    "in turns": (dropout, dj.in_turns(lambda model, x: model(x))),
    "streams": (nnx.Rngs, lambda rngs, x: rngs.bernoulli(0.5, x.shape)),
    "in a list": (lambda seed: [nnx.Rngs(seed)], lambda s, x: s[0].normal(x.shape)),
    "forks": (nnx.Rngs, from_forks),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "layout"),
    [
        (form, layout)
        for i, form in enumerate(SHARED)
        for k, layout in enumerate(LAYOUTS)
        if LARGE_RUN or i % len(LAYOUTS) == k
    ],
)
def test_shared_streams(form, layout):
    workers, (make, draw) = workers_in(layout), SHARED[form]
    step = workers.spmd(
        lambda shared, x: draw(shared, x), batch_argnames="x", shared_argnames="shared"
    )
    x, shared, alone = np.ones((N, 64), np.float32), make(0), make(0)
    masks = np.stack([workers.gather(step(shared, x)) for _ in range(2)])
    assert len(np.unique(masks.reshape(-1, 64), axis=0)) == 2 * N
    # The caller's streams have advanced as without workers.
    for _ in range(2):
        draw(alone, x[:1])
    np.testing.assert_equal(
        *(workers.gather(jax.tree.leaves(s)) for s in (shared, alone))
    )


# The exceptions


def test_a_bare_key_that_is_declared_shared_is_equal():
    workers = workers_in("one device")
    numbers = workers.spmd(bits, shared_argnames="keys")(jax.random.key(0))
    assert len(np.unique(numbers)) == 1


@pytest.mark.medium
def test_a_state_that_looks_like_a_whole_program_needs_its_parameters():
    workers, key = workers_in("one device"), jax.random.key(0)
    state = PARAMS, dj.all_reduce_sgd(0.1).init(PARAMS), key  # momentum, then noise
    assert len(np.unique(draws(workers, workers.replicate(state)[2]))) == N
    with pytest.raises(ValueError, match="may be an optimizer's"):
        workers.replicate((PARAMS, state))


def test_equal_rbg_keys_draw_different_numbers_on_one_device():
    """Under `vmap`, JAX draws one array for all workers from the first one's key."""
    workers = workers_in("one device")
    keys = workers.replicate(jax.random.key(0, impl="rbg"), equal_keys=True)
    assert len(np.unique(draws(workers, keys))) == N
