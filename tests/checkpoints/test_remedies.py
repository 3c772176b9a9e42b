"""Each error of checkpoints is provoked, and each remedy that it names is followed."""

import ast
import contextlib
import importlib.metadata
import json
import os
import re
import resource
import shutil
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import decentral_jax as dj
from decentral_jax import launch
from decentral_jax.checkpoints import Checkpoints, _bucket, _files, load_model, migrate
from decentral_jax.checkpoints._files import DIGESTS, NOTES
from decentral_jax.checkpoints._folder import Folder
from tests.support.checkpoint_states import another_job
from tests.support.layers import linear_layer

ROOT = Path(__file__).parents[2]
ONES = np.ones((2, 3), np.float32)
TWO, FOUR = (dj.Workers(number, jax.devices()[:1]) for number in (2, 4))
# Its evaluated model is in its state, so that it matters which parameters it trains.
DEF = dj.detached_sgd(0.1, dj.compression.random_block(2), variant="DEF-A")
# Before its first step, it would evaluate the parameters themselves.
TX = optax.GradientTransformation(
    lambda params: optax.tree.set(DEF.init(params), count=jnp.int32(1)), DEF.update
)


def error_with(remedy):
    """Expects an error whose message has these words."""
    return pytest.raises(Exception, match=re.escape(remedy))


def messages():
    """Yields the text of each error in the package, with "{}" for what varies."""
    for file in sorted((ROOT / "decentral_jax" / "checkpoints").glob("*.py")):
        for node in ast.walk(ast.parse(file.read_text("utf-8"))):
            name = getattr(getattr(node, "func", None), "id", "")
            if name.endswith("Error"):
                parts = getattr(node.args[0], "values", node.args)
                yield "".join(
                    x.value if isinstance(x, ast.Constant) else "{}" for x in parts
                )


def test_every_error_is_provoked_here():
    tree = ast.parse(Path(__file__).read_text("utf-8"))
    calls = [x for x in ast.walk(tree) if isinstance(x, ast.Call)]
    expected = [
        x.args[0].value for x in calls if getattr(x.func, "id", "") == "error_with"
    ]
    # `to_json` raises only a part of a message.
    found = [x for x in messages() if x != "got {} of type {}"]
    assert len(found) > 20
    assert [x for x in found if not any(words in x for words in expected)] == []


def save(folder, workers, *state, step=1, **options):
    with Checkpoints(folder, workers) as checkpoints:
        checkpoints.save(step, *state, **options)


def restore(folder, workers, *like, **options):
    with Checkpoints(folder, workers) as checkpoints:
        return checkpoints.restore(*like, **options)


def assert_works(folder):
    save(folder, TWO, ONES)
    np.testing.assert_array_equal(restore(folder, TWO, 0 * ONES).state, ONES)


def test_orbax_is_missing(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "orbax.checkpoint", None)
        with error_with("pip install orbax-checkpoint"):
            Checkpoints(tmp_path, TWO)
    files = importlib.metadata.files("orbax-checkpoint")
    assert "orbax/checkpoint/__init__.py" in map(str, files)
    assert_works(tmp_path)


def test_a_bucket_that_does_not_exist(monkeypatch):
    """`tests/checkpoints/test_bucket_folders.py` also corrects its name."""

    def missing(*arguments, **options):
        raise FileNotFoundError

    files = SimpleNamespace(info=missing, ls=missing)
    monkeypatch.setattr(_bucket, "_file_system", lambda: files)
    with error_with("does not exist: correct its name"):
        Folder("gs://bucket/run", keep=2).latest()
    with error_with('save to a URL without "#"'):
        Folder("gs://bucket/run#1", keep=2)


def test_a_bucket_that_cannot_be_used(monkeypatch):
    """`tests/checkpoints/test_buckets.py` has one that can."""

    def info(path):
        raise OSError("Forbidden")

    monkeypatch.setitem(sys.modules, "gcsfs", None)
    with error_with("pip install gcsfs"):
        Checkpoints("gs://bucket/run", TWO)
    monkeypatch.setattr(_bucket, "_file_system", lambda: SimpleNamespace(info=info))
    with error_with("may read, list, write, and delete there"):
        Checkpoints("gs://bucket/run", TWO)


@pytest.mark.slow
def test_unsuitable_folders(tmp_path):
    with error_with("mount any other store, and pass the path of the mount"):
        Checkpoints("s3://bucket/run", TWO)
    assert_works(tmp_path / "mount" / "run")
    with error_with("Use parentheses instead"):
        Checkpoints(tmp_path / "rate[0.1]", TWO)
    assert_works(tmp_path / "rate(0.1)")
    (tmp_path / "file").touch()
    with error_with("is a file: pass another path"):
        Checkpoints(tmp_path / "file", TWO)
    assert_works(tmp_path / "another")


def test_folders_that_only_look_empty(tmp_path):
    (tmp_path / "run").symlink_to(tmp_path / "disk")
    with error_with("mount or create that folder"):
        restore(tmp_path / "run", TWO, ONES)
    (tmp_path / "disk").mkdir()
    assert_works(tmp_path / "run")
    (tmp_path / "run/1").rename(tmp_path / "run/best")
    with error_with("rename it to its step, or restore from its own folder"):
        restore(tmp_path / "run", TWO, ONES)
    assert restore(tmp_path / "run/best", TWO, ONES).step == 1


@pytest.mark.medium
def test_a_flat_state_on_other_devices(tmp_path):
    specs = jax.P("fsdp")
    tx = dj.sharded(optax.flatten(optax.adam(0.1)), specs)
    old, new = (dj.Workers(2, inner={"fsdp": devices}) for devices in (2, 4))

    def start(workers, model):
        params = workers.replicate(model, specs=specs)
        return params, workers.spmd(tx.init)(params)

    model = np.ones((4, 3), np.float32)
    save(tmp_path, old, *start(old, model))
    with error_with("and the inner axes and specs of the saved run"):
        restore(tmp_path, new, *start(new, 0 * model))
    found = restore(tmp_path, old, *start(old, 0 * model))
    params, _ = start(new, old.model(found.opt_state, found.params))
    np.testing.assert_array_equal(params, [model] * 2)


def test_missing_and_wrong_arguments(tmp_path):
    params, opt_state = TWO.replicate((jnp.ones(3), TX.init(jnp.ones(3))))
    with Checkpoints(tmp_path, TWO) as checkpoints:
        with error_with("call save(step, params, opt_state)"):
            checkpoints.save(1)
        checkpoints.save(1, params, opt_state)
        with error_with("call restore(params, opt_state)"):
            checkpoints.restore()
        for options in {"parts": (params, opt_state)}, {"integers": "sum"}:
            with error_with("..., or leave it out"):
                checkpoints.restore(params, opt_state, **options)
        assert (
            checkpoints.restore(params, opt_state, parts=lambda state: state).step == 1
        )
        assert checkpoints.restore(params, opt_state).step == 1
        checkpoints.save(2, params)
        found = checkpoints.restore(params)
    with error_with("use .state"):
        _ = found.params
    np.testing.assert_array_equal(found.state, params)


def test_unsuitable_data(tmp_path, monkeypatch):
    with error_with("Convert other values to lists, numbers, and strings"):
        save(tmp_path, TWO, ONES, data=[{1}, jnp.int32(2), tmp_path])
    save(tmp_path, TWO, ONES, data=[[1], 2, str(tmp_path)])
    monkeypatch.setattr(_files, "MAX_NOTES_BYTES", 1000)
    order = np.arange(1000)
    with error_with("write it to a file of its own, and pass the name"):
        save(tmp_path, TWO, ONES, data=order)
    np.save(tmp_path / "order.npy", order)
    save(tmp_path, TWO, ONES, data="order.npy")
    name = restore(tmp_path, TWO, ONES).data
    np.testing.assert_array_equal(np.load(tmp_path / name), order)


@pytest.mark.parametrize("remedy", ["restore", "another folder", "remove"])
def test_a_later_step(tmp_path, remedy):
    save(tmp_path, TWO, ONES, step=9)
    with Checkpoints(tmp_path, TWO) as checkpoints:
        with error_with("restore it and continue from its step, pass another folder"):
            checkpoints.save(1, ONES)
        if remedy == "restore":
            checkpoints.save(checkpoints.restore(ONES).step + 1, ONES)
        elif remedy == "remove":
            shutil.rmtree(tmp_path / "9")
            checkpoints.save(1, ONES)
        else:
            assert_works(tmp_path / "another")


def test_only_damaged_checkpoints(tmp_path):
    save(tmp_path / "run", TWO, ONES)
    without = shutil.ignore_patterns("_*")
    shutil.copytree(tmp_path / "run", tmp_path / "copy", ignore=without)
    with error_with("Copy them again with all their files, or pass another folder"):
        restore(tmp_path / "copy", TWO, ONES)
    shutil.copytree(tmp_path / "run", tmp_path / "copy", dirs_exist_ok=True)
    assert restore(tmp_path / "copy", TWO, ONES).step == 1


def test_the_folder_of_a_step(tmp_path):
    save(tmp_path / "run", TWO, ONES, step=5)
    with error_with("pass the folder of a step that it has, such as "):
        restore(tmp_path / "run" / "4", TWO, ONES)
    state = restore(tmp_path / "run" / "5", TWO, ONES).state
    with error_with("save with a second Checkpoints in a new folder"):
        save(tmp_path / "run" / "5", TWO, state, step=6)
    assert_works(tmp_path / "new")


def test_another_job(tmp_path, monkeypatch):
    with another_job(tmp_path / "run", monkeypatch):
        with error_with("give each job its own folder, or end the other job"):
            save(tmp_path / "run", TWO, ONES)
        assert_works(tmp_path / "own")
    assert_works(tmp_path / "run")


@contextlib.contextmanager
def little_space():
    """Makes writes fail beyond 100 kB of a file, also in Orbax's threads."""
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)


@pytest.mark.slow
@pytest.mark.parametrize("call", ["wait", "close"])
def test_a_full_disk(tmp_path, call):
    state = TWO.shard(np.random.default_rng(0).random((2, 50_000), np.float32))
    with Checkpoints(tmp_path, TWO) as checkpoints:
        with little_space():
            checkpoints.save(1, state)
            with error_with("free space or repair the folder, and save again"):
                getattr(checkpoints, call)()
        checkpoints.save(1, state)
    np.testing.assert_array_equal(restore(tmp_path, TWO, 0 * state).state, state)


def change_notes(folder, **entries):
    notes = json.loads((folder / NOTES).read_text())
    (folder / NOTES).write_text(json.dumps(notes | entries))
    digests = json.loads((folder / DIGESTS).read_text())
    digests[NOTES] = _files.digest_of(folder / NOTES)
    (folder / DIGESTS).write_text(json.dumps(digests))


def test_a_later_format(tmp_path, monkeypatch):
    save(tmp_path, TWO, ONES)
    change_notes(tmp_path / "1", format=_files.FORMAT + 1)
    with error_with("Install that version, or pass another folder"):
        restore(tmp_path, TWO, ONES)
    assert_works(tmp_path / "another")
    monkeypatch.setattr(_files, "FORMAT", _files.FORMAT + 1)
    assert restore(tmp_path, TWO, ONES).step == 1


def test_notes_beyond_the_limit(tmp_path):
    for step in (1, 2):
        save(tmp_path / "run", TWO, ONES, step=step)
    change_notes(tmp_path / "run" / "2", data=json.loads("[" * 300 + "]" * 300))
    with error_with("elsewhere to continue from an earlier checkpoint, or pass"):
        restore(tmp_path / "run", TWO, ONES)
    assert_works(tmp_path / "another")
    (tmp_path / "run" / "2").rename(tmp_path / "elsewhere")
    assert restore(tmp_path / "run", TWO, ONES).step == 1


def detached(detach):
    tx = dj.error_feedback(dj.compression.random_block(2), detach=detach)
    return TWO.replicate(tx.init(jnp.ones(3)))


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "make",
    [
        lambda: ({"old": ONES}, {"new": ONES}),
        lambda: (ONES, ONES[:, :2]),
        lambda: (optax.TraceState(ONES), optax.ScaleByRssState(ONES)),
        lambda: (detached(0.3), detached(0.4)),
    ],
    ids=["key", "shape", "field", "setting"],
)
def test_a_different_state(tmp_path, make):
    old, new = make()
    save(tmp_path, TWO, old)
    with error_with("Pass the same trees as in save, with the same fields"):
        restore(tmp_path, TWO, new)
    assert restore(tmp_path / "another", TWO, new) is None
    with Checkpoints(tmp_path, TWO) as checkpoints:
        assert checkpoints.restore(old).step == 1
        checkpoints.save(1, new)
    assert restore(tmp_path, TWO, new).step == 1


def test_a_state_to_migrate_differs():
    tx = optax.trace(0.9)
    with error_with("create it with the model, the optimizer, and the workers of the"):
        migrate({"trace": ONES}, FOUR.replicate(tx.init(ONES[0])))
    state = migrate({"trace": ONES}, TWO.replicate(tx.init(ONES[0])))
    np.testing.assert_array_equal(state.trace, ONES)


def test_a_state_of_the_published_detag():
    def state(**options):
        tx = dj.detag(0.1, dj.topology.ring(4), **options)
        return tx.init(ONES[0])

    saved = optax.tree.set(state(as_published=True), count=jnp.int32(7))
    with error_with("pass as_published=True to dj.detag"):
        migrate(saved, state())
    assert optax.tree.get(migrate(saved, state(as_published=True)), "count") == 7


def test_statistics_of_devices_without_their_parameter():
    params = {"w": jnp.ones((4, 6))}
    like = optax.scale_by_factored_rms(min_dim_size_to_factor=2).init(params)
    saved = like._replace(v_row={"w": jnp.ones(8)})
    with error_with("restore the parameters and the optimizer's state in one call"):
        migrate(saved, like)
    _, state = migrate((params, saved), (params, like))
    np.testing.assert_array_equal(state.v_row["w"], np.ones(4))


@pytest.mark.slow
def test_an_injected_rate(tmp_path, caplog):
    caplog.set_level("INFO", "decentral_jax")
    tx = optax.inject_hyperparams(optax.sgd)(0.5)
    save(tmp_path, TWO, TWO.replicate(tx.init(ONES[0])))
    tx = optax.inject_hyperparams(optax.sgd)(0.25)
    state = restore(tmp_path, TWO, TWO.replicate(tx.init(ONES[0]))).state
    assert "Set hyperparams['learning_rate'] there" in caplog.text
    state.hyperparams["learning_rate"] = TWO.replicate(0.25)
    np.testing.assert_array_equal(TWO.spmd(tx.update)(ONES, state)[0], -0.25 * ONES)


def resize(folder, arrange, **options):
    """Saves trees with parameters of 1 and a hidden model of 5; restores them."""

    def trees(workers):
        params = {"w": jnp.ones(3)}
        return workers.replicate(arrange(params, TX.init({"w": 5 * params["w"]})))

    if not os.listdir(folder):
        save(folder, FOUR, *trees(FOUR))
    return restore(folder, TWO, *trees(TWO), **options).state


@pytest.mark.medium
def test_init_is_missing_or_wrong(tmp_path):
    def arrange(params, opt_state):
        return params, opt_state

    with error_with("pass init=tx.init to start all workers"):
        resize(tmp_path, arrange)
    with error_with("pass init=tx.init of the optimizer that this run uses"):
        resize(tmp_path, arrange, init=optax.adam(0.1).init)
    assert (resize(tmp_path, arrange, init=TX.init)[0]["w"] == 5).all()


@pytest.mark.each_commit
def test_parts_have_other_names(tmp_path):
    def arrange(params, opt_state):
        return ({"weights": params, "optimizer": opt_state},)

    with error_with("does not show which trees are the parameters"):
        resize(tmp_path, arrange, init=TX.init)
    found = resize(
        tmp_path,
        arrange,
        init=TX.init,
        parts=lambda state: (state["weights"], state["optimizer"]),
    )
    assert (found["weights"]["w"] == 5).all()


def test_there_is_no_optimizer(tmp_path):
    save(tmp_path, FOUR, FOUR.shard(np.arange(4, dtype=np.float32)))
    with error_with("Without an optimizer, pass parts=lambda state: []"):
        restore(tmp_path, TWO, ONES[:, 0])
    found = restore(tmp_path, TWO, ONES[:, 0], parts=lambda state: [])
    np.testing.assert_array_equal(found.state, [1.5, 1.5])


def test_parameters_are_among_other_leaves(tmp_path):
    def arrange(params, opt_state):
        return {"weights": params, "step": 3}, opt_state

    with error_with("does not begin with just the parameters and their opt_state"):
        resize(tmp_path, arrange, init=TX.init)
    found = resize(
        tmp_path,
        arrange,
        init=TX.init,
        parts=lambda state: (state[0]["weights"], state[1]),
    )
    assert (found[0]["weights"]["w"] == 5).all()
    assert (found[0]["step"] == 3).all()


def test_parts_returns_something_else(tmp_path):
    def arrange(params, opt_state):
        return params, opt_state

    for parts in (lambda state: state[0], lambda state: (ONES, ONES)):
        with error_with("parts=lambda state: (state[0], state[1])"):
            resize(tmp_path, arrange, init=TX.init, parts=parts)
    found = resize(
        tmp_path, arrange, init=TX.init, parts=lambda state: (state[0], state[1])
    )
    assert (found[0]["w"] == 5).all()


def model_and_optimizer(hidden):
    """Returns a model with a bias of 0, and an optimizer that hides another bias."""
    init = nnx.initializers.constant(hidden)
    model = linear_layer(1, 1, bias_init=init)
    optimizer = nnx.Optimizer(model, TX, wrt=nnx.Param)
    return linear_layer(1, 1), optimizer


@pytest.mark.medium
@pytest.mark.parametrize("split", [False, True])
def test_several_models_fit(tmp_path, split):
    def arrange(*_):
        student, optimizer = model_and_optimizer(5.0)
        state = {"ema": nnx.clone(student), "student": student, "optimizer": optimizer}
        return nnx.split(state) if split else (state,)

    def merged(state):
        return nnx.merge(*state) if split else state

    with error_with("pass a function that returns the trained model and the optimizer"):
        resize(tmp_path, arrange)
    found = resize(
        tmp_path,
        arrange,
        parts=lambda state: (merged(state)["student"], merged(state)["optimizer"]),
    )
    assert (merged(found)["student"].bias[...] == 5).all()
    assert (merged(found)["ema"].bias[...] == 0).all()


@pytest.mark.medium
def test_several_optimizers(tmp_path):
    def arrange(*_):
        return *model_and_optimizer(5.0), *model_and_optimizer(7.0)

    with error_with("parts=lambda state: [(state[0], state[1]), (state[2], state[3])]"):
        resize(tmp_path, arrange)
    found = resize(
        tmp_path,
        arrange,
        parts=lambda state: [(state[0], state[1]), (state[2], state[3])],
    )
    assert [float(model.bias[1, 0]) for model in found[::2]] == [5, 7]


@pytest.mark.slow
def test_one_init_serves_different_optimizers(tmp_path):
    def init(params):
        """Chooses the optimizer by the parameters, as the manual advises."""
        tx = optax.adam(0.1) if "critic" in params else optax.sgd(0.1, momentum=0.9)
        return tx.init(params)

    def trees(workers, value):
        models = {"actor": jnp.full(3, value)}, {"critic": jnp.full(3, 2 * value)}
        return workers.replicate(tuple((model, init(model)) for model in models))

    save(tmp_path, FOUR, *trees(FOUR, 1.0))
    found = restore(tmp_path, TWO, *trees(TWO, 0.0), init=init, parts=list)
    (actor, _), (critic, _) = found.state
    np.testing.assert_array_equal(actor["actor"], ONES)
    np.testing.assert_array_equal(critic["critic"], 2 * ONES)


@pytest.mark.medium
def test_integers_differ(tmp_path):
    def trees(workers, tokens):
        params = workers.replicate(jnp.ones(3))
        return params, (), workers.shard(np.array(tokens, np.int8))

    def tokens(integers):
        like = trees(TWO, [0, 0])
        found = restore(tmp_path, TWO, *like, init=lambda _: (), integers=integers)
        return found.state[2].tolist()

    save(tmp_path, FOUR, *trees(FOUR, [10, 20, 40, 90]))
    with error_with("pass integers=lambda path, old: old.sum(0) // "):
        tokens(None)
    assert tokens(lambda path, old: old.sum(0) // 2) == [80, 80]
    assert tokens(lambda path, old: old[0]) == [10, 10]
    with error_with("with a row for each"):
        tokens(lambda path, old: old)
    assert tokens(lambda path, old: old[:2]) == [10, 20]
    for integers in (lambda path, old: old.sum(0), lambda path, old: old.std(0)):
        with error_with("whole numbers in its range, such as old.max(0)"):
            tokens(integers)
    assert tokens(lambda path, old: old.max(0)) == [90, 90]


def save_hidden_model(folder, arrange=lambda *trees: trees):
    """Saves parameters of 1, and an optimizer state that hides a model of 5."""
    params = {"w": jnp.ones(3)}
    save(folder, TWO, *TWO.replicate(arrange(params, TX.init({"w": 5 * params["w"]}))))


@pytest.mark.medium
def test_load_model_gets_another_folder_or_model(tmp_path):
    save_hidden_model(tmp_path / "run")
    with error_with("pass the folder that you gave to dj.checkpoints.Checkpoints"):
        load_model(tmp_path)
    with error_with("pass one model without worker axes, or leave like out"):
        load_model(tmp_path / "run", {"w": ONES})
    for like in {"w": ONES[0]}, None:
        assert (load_model(tmp_path / "run", like)["w"] == 5).all()


@pytest.mark.medium
def test_load_model_needs_the_parts(tmp_path):
    save_hidden_model(tmp_path, lambda params, opt_state: (params, params, opt_state))
    with error_with("does not show one model with one optimizer"):
        load_model(tmp_path)
    with error_with("parts must be a function"):
        load_model(tmp_path, parts=(0, 2))
    with error_with("parts must return two parts of its argument"):
        load_model(tmp_path, parts=lambda state: state[0])
    hidden = load_model(tmp_path, parts=lambda state: (state[0], state[2]))
    mean = load_model(tmp_path, parts=lambda state: (state[0], None))
    assert (hidden["w"] == 5).all()
    assert (mean["w"] == 1).all()


@pytest.mark.medium
def test_the_parts_of_load_model_name_a_wrong_attribute(tmp_path):
    save(tmp_path, TWO, *TWO.replicate(model_and_optimizer(5.0)))
    with error_with("the saved object has no arrays under"):
        load_model(tmp_path, parts=lambda state: (state[0], state[1].state))
    found = load_model(tmp_path, parts=lambda state: (state[0], state[1].opt_state))
    assert found["bias"] == 5


@pytest.mark.medium
def test_load_model_finds_no_classes(tmp_path):
    graph, state = nnx.split(TWO.replicate(model_and_optimizer(5.0)))
    save(tmp_path, TWO, graph, state)
    with error_with("restore it with Checkpoints.restore and the optimizer of its run"):
        load_model(tmp_path)
    model, optimizer = nnx.merge(*restore(tmp_path, TWO, graph, state).state)
    assert TWO.model(optimizer, model).bias[...] == 5


@pytest.mark.medium
def test_load_model_finds_tied_layers(tmp_path):
    def tied(bias):
        layer = linear_layer(1, 1, bias_init=nnx.initializers.constant(bias))
        return nnx.Sequential(layer, layer)

    optimizer = nnx.Optimizer(tied(5.0), TX, wrt=nnx.Param)
    save(tmp_path, TWO, *TWO.replicate((tied(0.0), optimizer)))
    with error_with("pass a new nnx module as like"):
        load_model(tmp_path)
    assert load_model(tmp_path, tied(0.0)).layers[1].bias[...] == 5


# Arguments: a folder, and the mistake of process 1.
TWO_PROCESSES = """
import os, sys
import jax, jax.numpy as jnp
import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints, _checkpoints
folder, mistake = sys.argv[1:]
is_second = os.environ["DECENTRAL_JAX_PROCESS_ID"] == "1"
jax.config.update("jax_num_cpu_devices", 1 + (is_second and mistake == "devices"))
dj.initialize(timeout=120)
_checkpoints.VISIBLE_WITHIN = 0.2
workers = dj.Workers(2, [jax.local_devices(i)[0] for i in range(2)])
own = is_second and mistake == "folder"
with Checkpoints(folder + "-own" * own, workers) as checkpoints:
    checkpoints.save(1, workers.replicate(jnp.ones(3)))
    assert checkpoints.restore(workers.replicate(jnp.zeros(3))).step == 1
"""


@pytest.mark.slow
def test_processes_differ(tmp_path, monkeypatch, capfd):
    def run(mistake):
        command = [sys.executable, "-c", TWO_PROCESSES, str(tmp_path / "run"), mistake]
        if launch.run(command, processes=2, devices=1):
            raise RuntimeError("".join(capfd.readouterr()))

    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr(launch, "GRACE", 0.5)
    with error_with("hide the others"):
        run("devices")
    with error_with("pass a folder on a file system that all machines share"):
        run("folder")
    run("none")
