"""Counts the steps that each algorithm needs to the target, at several learning rates.

`python -m benchmarks.network.tuning --data-dir FOLDER` trains the tasks of
`benchmarks.network` with all workers on one device, because these numbers do not depend
on the network. `tasks.TASKS` has the best rate of each algorithm and period.
"""

import jax
import optax

import decentral_jax as dj
from benchmarks.network import tasks
from benchmarks.network.algorithms import OUTER, Training, algorithms
from benchmarks.support import command


def main() -> None:
    """Runs the benchmark and prints one row per algorithm, period, and rate."""
    parser = command.parser(__doc__)
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--data-dir", required=True, help="MNIST and Shakespeare")
    parser.add_argument("--tasks", nargs="+", default=[*tasks.TASKS])
    parser.add_argument("--only", nargs="+", help="algorithms; default: all")
    parser.add_argument("--rates", type=float, nargs="+", help="default: those tried")
    parser.add_argument("--period", type=int, nargs="+", help="default: those tried")
    parser.add_argument("--outer", type=float, nargs=2, help="DiLoCo's rate, momentum")
    options = parser.parse_args()
    outer = optax.sgd(*options.outer, nesterov=True) if options.outer else OUTER
    command.allow_many_compilations()
    workers = dj.Workers(options.workers, devices=jax.devices()[:1])
    for name in options.tasks:
        task = tasks.TASKS[name]
        arrays = tasks.arrays(task, options.data_dir, options.workers)
        print(f"\n{name}: steps to a test loss of {task.target:g}")
        for each in options.only or task.best:
            for period in options.period or [best.period for best in task.best[each]]:
                make = algorithms(options.workers, period, outer)[each]
                for rate in options.rates or task.rates:
                    training = Training(workers, task, arrays, make, rate)
                    steps = training.until(task.target) or "never"
                    setting = f"period {period:<4} rate {rate:<6g}"
                    print(f"  {each:<20} {setting} {steps}", flush=True)


if __name__ == "__main__":
    command.run(main)
