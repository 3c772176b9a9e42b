"""The programs of the race that use this library: one process per machine."""

import functools
import itertools
import tempfile

import jax
import optax

import decentral_jax as dj
from benchmarks.race.jax_model import CLIP, adamw, loss_fn, optimizer_of, send_less
from benchmarks.race.machine import LONGEST_START, Machine
from experiments.quality.training import schedule

COORDINATOR_PORT = 29_781


def site(machine: Machine) -> None:
    """Trains as a site, which sets its own pace."""
    settings = machine.settings
    optimizer = optax.chain(CLIP, adamw(1.0, settings["decay"]))

    # The rate is an argument, so that all runs find this step in the compilation cache.
    @jax.jit
    def train_step(params, state, rows, rate):
        grads = jax.grad(functools.partial(loss_fn, machine.task))(params, rows)
        updates, state = optimizer.update(grads, state, params)
        return optax.apply_updates(params, optax.tree.scale(rate, updates)), state

    state = jax.jit(optimizer.init)(machine.first)
    options = {"num_steps": settings["steps"], "outer": settings["outer"]}
    options["poll"] = machine.slow_motion  # the default of one second
    # The exchange compiles in a run of its own, before the clock starts.
    with (
        tempfile.TemporaryDirectory() as folder,
        dj.sites.Site(machine.first, folder, **options) as site,
    ):
        site.finish(site.sync(train_step(site.params, state, machine.batch(), 0.1)[0]))
    with dj.sites.Site(machine.first, "s3://runs/race", **options) as site:
        params = site.params
        # The step is compiled anew for arrays that it has returned itself.
        stepped = train_step(params, state, machine.batch(), 0.0)
        jax.block_until_ready(train_step(*stepped, machine.batch(), 0.0))
        machine.wait_for_start()
        while site.step < settings["steps"]:
            stepped = train_step(
                params, state, machine.batch(), machine.rate(site.step)
            )
            params, state = jax.block_until_ready(stepped)
            machine.pace()
            params = site.sync(params)
            machine.resume()
        print(site.status, flush=True)
        machine.end(jax.device_get(site.finish(params)))


def one_job(machine: Machine) -> None:
    """Trains with `dj.send_less`. Its messages do not overlap with the padded time."""
    count = len(machine.addresses)
    dj.initialize(
        LONGEST_START,
        coordinator_address=f"{machine.addresses[0]}:{COORDINATOR_PORT}",
        num_processes=count,
        process_id=machine.number,
    )
    workers = dj.Workers(count)
    settings = machine.settings
    steps = settings["steps"]
    tx = send_less(optimizer_of(schedule(settings["rate"], steps), settings), settings)
    costs = dj.communication_costs(tx, machine.first, axis_sizes={"workers": count})
    gradient = workers.spmd(jax.grad(functools.partial(loss_fn, machine.task)))

    @workers.spmd
    def update(params, state, grads):
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    def own_batch() -> jax.Array:
        return workers.shard(machine.batch()[None].repeat(count, 0))

    # Compile, and open the connections.
    first = workers.replicate(machine.first)
    first_state = workers.spmd(tx.init)(first)
    params, state = first, first_state
    for _ in costs:
        params, state = update(params, state, gradient(params, own_batch()))
    common_model = workers.spmd(dj.eval_params)
    jax.block_until_ready(common_model(state, params))

    params, state = first, first_state
    machine.wait_for_start()
    for cost in itertools.islice(itertools.cycle(costs), steps):
        grads = jax.block_until_ready(gradient(params, own_batch()))
        if cost.count:
            machine.pace()
            params, state = jax.block_until_ready(update(params, state, grads))
        else:
            params, state = jax.block_until_ready(update(params, state, grads))
            machine.pace()
        machine.resume()
    machine.end(jax.tree.map(_own, common_model(state, params)))
    jax.distributed.shutdown()


def _own(stacked: jax.Array):
    """Returns this machine's entry of an array with one entry per worker."""
    return jax.device_get(stacked.addressable_shards[0].data)[0]


PROGRAMS = {"send_less": one_job, "sites": site}

if __name__ == "__main__":
    this_machine = Machine()
    PROGRAMS[this_machine.program](this_machine)
