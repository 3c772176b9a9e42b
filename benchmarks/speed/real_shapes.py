"""The memory, the bytes, and the time to compile of `dj.send_less`, for real models.

It compiles AdamW's update for eight CPU devices from shapes alone, with donated
parameters and state, and runs nothing. Memory is in copies of the model, per worker.
"""

import time
from functools import partial
from typing import Any

import jax
import optax

import decentral_jax as dj
from benchmarks.support.model_shapes import MODELS, Shapes
from benchmarks.support.rules import RULES
from decentral_jax.algorithms._send_less._flat import flat_turns
from experiments.support import command
from experiments.support.tables import print_table
from experiments.support.training import apply_gradients

WORKERS = 8
ALL_REDUCE = "all-reduce"


def temporary_copies(tx: optax.GradientTransformation, shapes: Shapes) -> float:
    """Compiles a step, and returns its temporary memory."""
    workers = dj.Workers(WORKERS)

    def placed(x: Any) -> jax.ShapeDtypeStruct:
        shape = WORKERS, *x.shape
        return jax.ShapeDtypeStruct(shape, x.dtype, sharding=workers.sharding)

    params = [jax.ShapeDtypeStruct(shape, "float32") for shape in shapes]
    state = jax.tree.map(placed, (params, jax.eval_shape(tx.init, params)))
    step = workers.spmd(partial(apply_gradients, tx), donate_argnums=0)
    memory = step.lower(state, state[0]).compile().memory_analysis()
    return memory.temp_size_in_bytes / sum(4 * x.size for x in params)


def saving_and_period(
    tx: optax.GradientTransformation, shapes: Shapes
) -> tuple[float, int | None]:
    """Returns the bytes of an all-reduce divided by its own, and its period."""
    params = [jax.ShapeDtypeStruct(shape, "float32") for shape in shapes]
    costs = dj.communication_costs(tx, params, axis_sizes={"workers": WORKERS})
    whole = 2 * (WORKERS - 1) / WORKERS * sum(4 * x.size for x in params)
    return whole / costs.bytes_per_step, costs.period


def flat_period(shapes: Shapes, ratio: float) -> int:
    """Returns the period of the flat rule in fragments."""
    params: Any = [jax.ShapeDtypeStruct(x, "float32") for x in shapes]
    turns = flat_turns(params, ratio)
    assert turns
    return turns[0]


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    names = [ALL_REDUCE, *RULES]
    parser.add_argument("--models", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--rules", nargs="+", choices=names, default=names)
    parser.add_argument("--ratio", type=float, default=100)
    options = parser.parse_args()
    jax.config.update("jax_num_cpu_devices", WORKERS)
    optimizer = optax.adamw(1e-3)
    send_less = partial(dj.send_less, optimizer, ratio=options.ratio, num_steps=10_000)
    for model in options.models:
        rows = []
        for rule in options.rules:
            tx = (
                send_less(**RULES[rule])
                if rule in RULES
                else dj.all_reduce_sgd(optimizer)
            )
            start = time.process_time()
            copies = temporary_copies(tx, MODELS[model])
            seconds = time.process_time() - start
            saving, period = saving_and_period(tx, MODELS[model])
            # With streaming, the traffic repeats with each fragment.
            periods = {
                "streaming": "",
                "flat-streaming": flat_period(MODELS[model], options.ratio),
            }
            numbers = f"{copies:.2f}", f"{seconds:.0f}", f"{saving:.1f}"
            rows.append([rule, *numbers, str(periods.get(rule, period))])
        header = ["rule", "temporary copies", "CPU s to compile", "saving", "period"]
        print_table(model, header, rows)


if __name__ == "__main__":
    command.run(main)
