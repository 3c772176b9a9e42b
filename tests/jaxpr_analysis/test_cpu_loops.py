"""The forms for loops on CPUs have the results of the operations that they replace."""

import functools

import chex
import jax
import numpy as np
import pytest
from jax import lax

from decentral_jax._jaxpr_analysis.cpu_loops import for_cpu_loops
from decentral_jax._jaxpr_analysis.jaxprs import run_program
from tests.support.layouts import equations

LAST = {"dimension_numbers": ("NHWC", "HWIO", "NHWC")}
# Shapes of the images and of the kernel, and options.
CONVOLUTIONS = {
    "pairs": ((2, 6, 8, 3), (3, 3, 3, 4), LAST),
    "pairs, even kernel": ((2, 6, 8, 3), (2, 4, 3, 4), LAST),
    "pairs, cropped": (
        (2, 6, 9, 3),
        (3, 5, 3, 4),
        LAST | {"padding": [(0, 1), (2, -1)]},
    ),
    "odd width": ((2, 6, 7, 3), (3, 3, 3, 4), LAST),
    "wide": ((2, 4, 4, 3), (3, 3, 3, 17), LAST),
    "strided": ((2, 8, 8, 3), (3, 3, 3, 4), LAST | {"window_strides": (2, 2)}),
    "dilated": ((2, 8, 8, 3), (3, 3, 3, 4), LAST | {"rhs_dilation": (1, 2)}),
    "depthwise": ((2, 6, 6, 4), (3, 3, 1, 4), LAST | {"feature_group_count": 4}),
    "channels first": ((2, 3, 6, 8), (4, 3, 3, 5), {}),
    "one dimension": ((2, 3, 8), (4, 3, 3), {}),
    "three dimensions": ((2, 3, 4, 5, 6), (4, 3, 2, 3, 3), {}),
}


def rewritten_after_a_check(fn, *shapes):
    """Small whole numbers give exact sums, and ties."""
    rng = np.random.default_rng(0)
    args = [np.float32(rng.integers(-2, 3, shape)) for shape in shapes]

    @jax.jit
    def with_gradients(*args):
        result, backward = jax.vjp(fn, *args)
        return [result, *backward(result + 3)]

    program = for_cpu_loops(jax.make_jaxpr(with_gradients)(*args))
    chex.assert_trees_all_equal(run_program(program, args), with_gradients(*args))
    return jax.jit(functools.partial(run_program, program)).trace(args)


@pytest.mark.slow
@pytest.mark.parametrize("name", CONVOLUTIONS)
def test_convolutions(name):
    images, kernel, options = CONVOLUTIONS[name]
    usual = {"window_strides": (1,) * (len(images) - 2), "padding": "SAME"}
    convolve = functools.partial(lax.conv_general_dilated, **usual | options)
    traced = rewritten_after_a_check(convolve, images, kernel)
    text = traced.lower().as_text()
    with_channels_last = text.count("f]x[0, ")
    assert with_channels_last == text.count("stablehlo.convolution") >= 3
    assert "barrier" not in traced.lower(lowering_platforms=("cuda",)).as_text()
    if "pairs" in name:
        assert (1, 2) in [
            x.params.get("window_strides") for x in equations(traced.jaxpr)
        ]


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("padding", "width", "window", "is_max"),
    [
        ("VALID", 6, 2, True),
        ("SAME", 6, 2, True),
        pytest.param("VALID", 7, 2, True, marks=pytest.mark.slow),
        pytest.param("SAME", 7, 2, True, marks=pytest.mark.slow),
        pytest.param("SAME", 6, 3, True, marks=pytest.mark.slow),
        ("VALID", 6, 2, False),
    ],
)
def test_pooling(padding, width, window, is_max):
    def pool(x):
        reduction = (-np.inf, lax.max) if is_max else (np.inf, lax.min)
        sizes = 1, window, window, 1
        return lax.reduce_window(x, *reduction, sizes, (1, 2, 2, 1), padding)

    text = rewritten_after_a_check(pool, (2, 4, width, 3)).lower().as_text()
    assert ("scatter" not in text) == (is_max and (width, window) == (6, 2))


@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_a_bad_pixel_reaches_only_the_windows_that_hold_it(bad):
    def convolve(images, kernel):
        return lax.conv(images, kernel, (1, 1), "VALID")

    args = np.ones((1, 1, 4, 10), "float32"), np.ones((2, 1, 3, 3), "float32")
    args[0][..., -1] = bad
    program = for_cpu_loops(jax.make_jaxpr(convolve)(*args))
    np.testing.assert_array_equal(run_program(program, args)[0], convolve(*args))
