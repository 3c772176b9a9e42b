"""The calls that a plan recommends, and what they have cost in loss."""

from decentral_jax.planning._families import Family

# By how many percent the test loss of `dj.send_less` has ended above the all-reduce's,
# on the best and on the worst language task of the experiments `quality`, `worth`, and
# `sizes`. The keys are `different_data` and the ratio. A test compares them with the
# tables of the manual.
LOSS_PERCENT = {
    False: {30: (0.5, 3.7), 200: (2.7, 12.3), 1000: (6.0, 24.3)},
    True: {30: (1.4, 1.4), 200: (8.1, 8.1), 1000: (24.6, 24.6)},
}
# On different data, a higher ratio leaves a bias, which no further steps remove.
HIGHEST_FOR_DIFFERENT_DATA = 30
# Those of the flat rule in fragments, on the distant and the narrow link of
# `benchmarks.race`. On the latter, its arrays fill 1 / 1.6 of a step's time.
STREAMING_RATIOS = 50, 90
STREAMING_MARGIN = 1.6
# With those of `experiments.quality.calls`.
RECIPE_RATIOS = *STREAMING_RATIOS, 200, 600

EXPLANATION = (
    "The last column is the rise in loss in equal steps, on small language models."
)


def of_streaming_call(sending: float, compute: float) -> int:
    """Returns a ratio, given the seconds of an all-reduce's bytes and of a gradient."""
    lower, higher = STREAMING_RATIOS
    return lower if STREAMING_MARGIN * sending <= lower * compute else higher


def of_recipe(sending: float, compute: float) -> int:
    """Returns the lowest ratio whose bytes fit beside a gradient, or the highest."""
    return next((x for x in RECIPE_RATIOS if sending <= x * compute), RECIPE_RATIOS[-1])


def call_of(
    ratio: int,
    num_steps: int | None,
    different_data: bool = False,
    is_flat: bool = False,
    streaming: bool = False,
) -> str:
    """Returns the code that constructs `dj.send_less`."""
    options = ", different_data=True" * different_data + ', outer="flat"' * is_flat
    options += ", streaming=True" * streaming
    return f"dj.send_less(optimizer, ratio={ratio}, num_steps={num_steps}{options})"


def measured_families(num_steps: int | None, different_data: bool) -> list[Family]:
    """Returns `dj.send_less` at the measured ratios, from the lowest one on."""
    families = []
    for ratio, (least, most) in LOSS_PERCENT[different_data].items():
        family = Family(
            f"send_less, ratio {ratio}",
            call_of(ratio, num_steps, different_data),
            fewest_steps=ratio,  # about 15 exchanges, or 7 on different data
            compressions=2 if different_data else 1,
            loss=f"{most:+}%" if least == most else f"{least:+} to {most:+}%",
            ratio=ratio,
            is_advised=not different_data or ratio <= HIGHEST_FOR_DIFFERENT_DATA,
        )
        families.append(family)
    return families
