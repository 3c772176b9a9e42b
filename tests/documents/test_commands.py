"""Every command on the pages is executed by a test, or accepted by its real parser.

`COVERED` says how. Commands of experiments and benchmarks are parsed here without
running; `python -m experiments tables` executes those that make tables and figures.
"""

import argparse
import contextlib
import functools
import importlib
import io
import os
import re
import shlex
import tomllib
from pathlib import Path
from unittest import mock

import pytest
from packaging.requirements import Requirement

from benchmarks.support.group import ENVIRONMENT
from decentral_jax import launch
from experiments import commands as cli
from experiments.settings import RunOptions
from tests.support.pages import ALL_PAGES, own_text

ROOT = Path(__file__).parents[2]
# All pages except the changelog, which tells the past.
PAGES = {page: own_text(page) for page in ALL_PAGES if page != "CHANGELOG.md"}
SHELLS = {"bash", "console", "sh", "shell"}
FENCE = re.compile(r"^( *)```+\{?([\w-]*)[^\n]*\n(.*?)^\1```", re.M | re.S)
# What a command starts with, outside of shell blocks. Names alone are no commands.
PROGRAM = (
    r"(?:\w+=\S* +)*(?:python3?|pip|pytest|ruff|pyright|pre-commit|git|export|bash|sh|"
    r"mpirun|srun|sbatch|ssh|kubectl|\S+\.sh) "
)
INLINE = re.compile(rf"(?<!\}})`({PROGRAM}[^`\n]+)`")


def commands_of(text):
    """Yields the commands in the blocks and in the sentences of a page, one by one."""
    lines = []
    for _, language, block in FENCE.findall(text):
        for line in block.replace("\\\n", " ").splitlines():
            prompt, line = re.fullmatch(r"\s*(\$ )?(.*)", line).groups()
            if language in SHELLS or prompt or re.match(PROGRAM, line):
                lines.append(line)
    lines += INLINE.findall(FENCE.sub("", text))
    for line in lines:
        for command in re.split(r" && |; ", re.split(r"(?:^|\s+)# ", line)[0]):
            if command.strip():
                yield command.strip()


# All different commands, each with the first page that has it.
COMMANDS = {}
for _page, _text in PAGES.items():
    for _command in commands_of(_text):
        COMMANDS.setdefault(_command, _page)


class Parsed(Exception):
    """Ends a benchmark's main after its arguments are parsed."""


def parse_experiment(words):
    options = cli.parse(words)
    if isinstance(options, RunOptions):
        options.check()
    return options


def parse_benchmark(module, words):
    real = argparse.ArgumentParser.parse_args

    def parse_args(self, args=None, namespace=None):
        raise Parsed(real(self, words, namespace))

    # Benchmarks set environment variables for their devices.
    with pytest.MonkeyPatch.context() as patch, mock.patch.dict(os.environ):
        found = importlib.import_module(module)
        if hasattr(found, "__path__"):
            found = importlib.import_module(f"{module}.__main__")
        patch.setattr(argparse.ArgumentParser, "parse_args", parse_args)
        with pytest.raises(Parsed) as parsed:
            found.main()
        return parsed.value.args[0]


def options_of(command):
    """Returns the parsed options of a command and its help text, without running it."""
    _, _, module, *words = shlex.split(command)
    is_experiment = module == "experiments"
    parse = functools.partial(parse_benchmark, module)
    parse = parse_experiment if is_experiment else parse
    found = parse(words)
    shown = io.StringIO()
    with contextlib.redirect_stdout(shown), contextlib.suppress(SystemExit):
        parse([*(words[:1] if is_experiment else []), "--help"])
    return found, shown.getvalue()


def parses(command):
    """Experiments, benchmarks, and the test of a network."""
    options_of(command)


def launches(command):
    """The launcher accepts the arguments, and starts a script that the pages have."""
    with mock.patch.object(launch, "run", return_value=0) as run:
        launch.main(shlex.split(command)[3:])
    started = run.call_args.args[0]
    assert any((x / started[2]).exists() for x in (ROOT, ROOT / "docs" / "recipes"))


def runs_tests(command):
    """The test files exist, and so do the options."""
    options = r" (-k (\"[^\"]+\"|\S+)|-m slow|--accelerator)"
    words = shlex.split(re.sub(options, "", command))
    for word in words[words.index("pytest") + 1 :]:
        assert word.startswith("tests/")
        assert (ROOT / word).exists()


def installs(command):
    """Extras exist, and so do other packages: in the extras, or where CI has them."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    known = {Requirement(r).name for extra in extras.values() for r in extra}
    elsewhere = (".ci/run", ".pre-commit-config.yaml")
    text = "".join((ROOT / name).read_text() for name in elsewhere)
    for word in shlex.split(command.partition("pip install")[2]):
        if word == "-e":
            continue
        assert not word.startswith("-")
        needed = Requirement(f"decentral_jax{word[1:]}" if word[0] == "." else word)
        assert needed.extras <= extras.keys()
        assert needed.name != "flax", "the extra also chooses a JAX that Flax can use"
        assert needed.name in known or f"pip install {needed.name}" in text


def in_ci(command):
    """CI runs the same command, possibly with more options."""
    lines = (ROOT / ".ci" / "run").read_text().splitlines()
    for words in (iter(line.split()) for line in lines):
        if all(word in words for word in shlex.split(command)):
            return
    raise AssertionError("no command in .ci/run contains its words")


def has_steps(command):
    """`.ci/run` has the steps that the command names."""
    for step in command.partition(".ci/run")[2].split():
        assert f"\nstep_{step}() {{" in (ROOT / ".ci" / "run").read_text()


def installs_as_ci(command):
    """CI installs the same packages from conda-forge."""
    packages = command.partition("-c conda-forge ")[2]
    assert f" {packages}\n" in (ROOT / ".ci" / "run").read_text()


def is_set(command):
    """Tests or benchmarks set the same variables to the same values."""
    for word in shlex.split(command)[1:]:
        name, _, value = word.partition("=")
        assert value in os.environ.get(name, "").split() or ENVIRONMENT[name] == value


PARSED = r"python -m ((experiments|benchmarks)[\w.]*|decentral_jax\.planning)( .*)?"
RECIPES = "tests/documents/test_recipes.py::test_"

# Patterns of commands, and what covers them: a function that checks the arguments, a
# test that executes the command, or the reason why nothing does.
COVERED = {
    PARSED: [parses],
    r"python -m decentral_jax check": [
        "tests/hardware/test_check.py::test_the_check_passes_in_two_processes"
    ],
    r"python -m decentral_jax check \S+": [
        "tests/sites/test_store_check.py::test_a_new_folder_passes_and_is_removed"
    ],
    r"python -m decentral_jax\.launch": [f"{RECIPES}one_worker_per_machine"],
    r"python -m decentral_jax\.launch .*": [
        launches,
        f"{RECIPES}one_worker_per_machine",
    ],
    r"python -m decentral_jax\.peers key": [
        "tests/peers/test_key.py::test_the_command_prints_new_keys"
    ],
    r"python -m decentral_jax\.peers .*": [
        "tests/peers/test_sockets.py::test_running_peers_can_be_watched"
    ],
    r"python -m decentral_jax\.sites \S+( --follow| --(export|plot) \S+)?": [
        "tests/sites/test_site.py::test_adapters_of_an_nnx_model_and_the_command"
    ],
    r"python -m decentral_jax\.sites \S+ --export \S+ --at \w+": [
        "tests/sites/test_steering.py::test_an_export_can_have_dotted_names_and_an_earlier_model"
    ],
    r"python -m decentral_jax\.sites run --fork .*|python train_site\.py \S+": [
        "tests/sites/test_processes.py::test_three_sites_go_back_as_the_manual_says"
    ],
    r"python -m decentral_jax\.sites OLD --fork NEW": [
        "tests/sites/test_steering.py::test_a_fork_goes_back_with_other_settings"
    ],
    r"python fine_tuning_sites\.py \S+ --lora --steps \d+": [
        "tests/documents/test_fine_tuning.py::test_sites_fine_tune_adapters_and_continue"
    ],
    r"PATH=\S+ bash serve_bucket\.sh \w+ \S+ \d+|source site/bucket\.env": [
        "tests/sites/test_failures.py::test_one_model_on_the_recipes_server"
    ],
    r"micromamba create .*": [installs_as_ci],
    r"python fsdp\.py": [
        "tests/documents/test_coming_from.py::test_the_fsdp_recipe_learns_on_shards"
    ],
    r"sbatch slurm\.sh": [f"{RECIPES}slurm"],
    r"bash mpirun\.sh \S+ \d+ --hostfile \S+": [f"{RECIPES}open_mpi"],
    r"kubectl apply -f jobset\.yaml": [f"{RECIPES}jobset"],
    r"bash ssh\.sh( \w+)+": [f"{RECIPES}ssh"],
    r"python -m pytest": ["tests/documents/test_programs.py::test_two_set_up_commands"],
    r"(LARGE_RUN=1 )?(python -m )?pytest .*": [runs_tests],
    r"srun -n 4 --pty bash": [
        "tests/processes/test_clusters.py::test_a_task_that_waits_in_vain_is_told_how_to_run_alone"
    ],
    r"python docs/generate\.py": [
        "tests/documents/test_pages.py::test_generated_tables_and_pictures_are_current"
    ],
    r"python -m tests\.support\.sites\.timed": [
        "tests/sites/test_rounds.py::test_the_requests_of_a_site_hardly_grow_with_the_sites"
    ],
    r"python -m tests\.support\.sites\.billed": [
        "tests/sites/test_plan.py::test_the_plan_counts_what_the_store_does"
    ],
    r"bash keep_running\.sh python train_site\.py \S+": [
        "tests/sites/test_processes.py::test_the_spot_recipe_restarts_and_passes_sigterm_on"
    ],
    r"python -m tests\.support\.breaks": ["it runs the tests themselves"],
    r"python docs/copies\.py": [
        "tests/documents/test_pages.py::test_pages_show_their_programs"
    ],
    r"pip install uv": ["the installer that the README's first command uses"],
    r"(python -m uv )?pip install .*": [installs],
    r"(ruff|pyright|python -m sphinx|python -m build)\b.*": [in_ci],
    r"export DECENTRAL_JAX_PEERS=.*": [f"{RECIPES}peers_by_address"],
    r"DECENTRAL_JAX_PEER=0 python peers\.py": [f"{RECIPES}peers_by_address"],
    r"export .*": [is_set],
    r"(CI_TURN=[0-3] )?\.ci/run .*": [has_steps],
    r"pre-commit install": ["writes a hook into the checkout's Git folder"],
}


def check(page, command):
    """Raises AssertionError, with the page and the command, unless it is covered."""
    covers = [how for p, how in COVERED.items() if re.fullmatch(p, command)]
    assert covers, f"{page}: nothing covers `{command}`: add it to COVERED"
    for cover in covers[0]:
        if callable(cover):
            try:
                cover(command)
            except (Exception, SystemExit) as error:
                raise AssertionError(f"{page}: `{command}` fails: {error!r}") from error
        elif cover.startswith("tests/"):
            file, _, name = cover.partition("::")
            assert f"def {name}(" in (ROOT / file).read_text("utf-8"), cover


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_is_covered(command):
    check(COMMANDS[command], command)


def test_the_workflow_calls_every_step_of_the_script():
    steps = re.findall(r"^step_(\w+)\(\)", (ROOT / ".ci/run").read_text(), re.M)
    workflow = (ROOT / ".github/workflows/ci.yml").read_text()
    called = re.findall(r"\w+", "".join(re.findall(r"step: \[[^]]*\]", workflow)))
    assert set(called) - {"step"} == set(steps)
    assert re.findall("run: (.*)", workflow) == [".ci/run ${{ matrix.step }}"] * 2


def test_the_experiments_readme_has_every_command():
    listed = re.findall(r"^\| `([\w-]+)` \|", PAGES["experiments/README.md"], re.M)
    assert sorted(listed) == sorted(cli.COMMANDS)


def test_every_entry_covers_a_command():
    for pattern in COVERED:
        assert any(re.fullmatch(pattern, command) for command in COMMANDS), pattern


@pytest.mark.medium
def test_every_option_named_beside_a_command_exists():
    for text in PAGES.values():
        for paragraph in text.split("\n\n"):
            found = commands_of(paragraph)
            named = [c for c in found if re.fullmatch(PARSED, c)]
            if not named:
                continue
            helps = " ".join(options_of(command)[1] for command in named)
            for option in re.findall(r"`(--[a-z][\w.-]*)", paragraph):
                assert re.search(rf"{re.escape(option)}\b", helps), option


def test_what_counts_as_a_command():
    text = """Run `pip install x && ruff check .`, `python a.py` and not `python`, nor
    `train.py`, {download}`a.sh <b/a.sh>`, or `tx.update(grads)`.
```bash
make all  # twice
# A comment.
```

   ```text
   $ ls -l
   printed
   pytest tests
   ```
"""
    assert list(commands_of(text)) == [
        *("make all", "ls -l", "pytest tests"),
        *("pip install x", "ruff check .", "python a.py"),
    ]


@pytest.mark.parametrize(
    "wrong",
    [
        "make all",
        "python -m experiments compare --network.slow 2",
        "python -m experiments compare --rates -1",
        "python -m experiments compere",
        "python -m benchmarks.speed.many_workers --batchsize 2",
        "python -m benchmarks.speed.no_such",
        "python -m decentral_jax.launch --workers 4 train.py",
        "python -m decentral_jax.launch --processes 4 no_such.py",
        "pytest tests/no_such.py",
        "pip install -e '.[expriments]'",
        "python -m uv pip install -e '.[expriments]'",
        "pip install sckit-learn",
        "pip install . flax",
        "python -m sphinx -b latex docs docs/_build/html",
        "export XLA_FLAGS=--xla_force_host_platform_device_count=9",
        "sbatch slurm.sh 3",
        ".ci/run lnit",
    ],
)
def test_wrong_commands_fail(wrong):
    with pytest.raises(AssertionError, match=rf"^page\.md: .*`{re.escape(wrong)}`"):
        check("page.md", wrong)
