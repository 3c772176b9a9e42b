"""What `dj.worker_adamw` costs beside `optax.adamw`, under gossip on four devices.

Times are CPU seconds, or real ones on accelerators. The models and the batches are
those of `benchmarks.speed.papers`, and the memory is that of the update of Llama.
"""

from functools import partial

import jax
import numpy as np
import optax

import decentral_jax as dj
from benchmarks.speed import papers
from benchmarks.support.model_shapes import MODELS
from experiments.support import command
from experiments.support.tables import print_table, print_times
from experiments.training.models import ResNet20, Transformer


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--repeats", type=int, default=15)
    parser.add_argument("--batch", type=int, default=papers.BATCH, help="per worker")
    options = parser.parse_args()
    jax.config.update("jax_num_cpu_devices", papers.DEVICES)
    workers = dj.Workers(papers.DEVICES, jax.devices()[: papers.DEVICES])
    gossip = dj.gossip(dj.topology.ring(papers.DEVICES))
    optimizers = {
        "optax.adamw": optax.adamw(1e-3),
        "dj.worker_adamw": dj.worker_adamw(1e-3, num_workers=papers.DEVICES),
    }
    methods = {
        name: papers.Method(optax.chain(adamw, gossip), workers)
        for name, adamw in optimizers.items()
    }

    rng = np.random.default_rng(0)
    images = rng.standard_normal((options.batch, 32, 32, 3), np.float32)
    tokens = rng.integers(256, size=(options.batch, 32), dtype=np.int32)
    timed = {
        "A step of ResNet-20": (ResNet20(10), images, tokens[:, 0] % 10),
        "A step of a transformer": (Transformer(256, 128, 4), tokens, tokens[::-1]),
    }
    runners = {title: partial(papers.step_of, *x) for title, x in timed.items()}
    runners["The update alone"] = partial(papers.update_of, papers.UPDATED)
    for title, runner in runners.items():
        variants = {name: runner(method) for name, method in methods.items()}
        times = papers.times(variants, options.repeats, calls=2)
        print_times(title, times, [("dj.worker_adamw", "optax.adamw")])

    def copies(name: str) -> list[str]:
        program = papers.compiled_update(MODELS["llama"], methods[name])
        return [name, *(f"{x:.2f}" for x in papers.copies_in(program, MODELS["llama"]))]

    print_table("Copies of the model", ["", "state", "temporary"], map(copies, methods))


if __name__ == "__main__":
    command.run(main)
