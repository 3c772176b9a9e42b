"""What the command line does besides running experiments."""

import functools
import os
import re
import runpy
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import decentral_jax as dj
from benchmarks.speed.__main__ import PARTS
from benchmarks.support import versions
from decentral_jax import launch
from experiments import catalog, commands, errors
from experiments.relatives.compare import Compare
from experiments.support import command
from experiments.training import models
from tests.support.pages import manual

ROOT = Path(__file__).parents[2]


def program(*arguments, setup=""):
    """Arguments that run a module as `python -m` does, after some setup."""
    code = f"{setup}\nimport runpy, sys\nsys.argv = {['', *arguments[1:]]}\n"
    code += f"runpy.run_module({arguments[0]!r}, run_name='__main__')"
    return [sys.executable, "-c", code]


def ran(*arguments, setup="", **options):
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    command = program(*arguments, setup=setup)
    return subprocess.run(
        command, env=environment, capture_output=True, text=True, **options
    )


BLOCK = """
import sys
class Block:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] == {!r}:
            raise ModuleNotFoundError(f"No module named {{name!r}}", name=name)
sys.meta_path.insert(0, Block())
"""


def test_without_the_extra_one_line_says_what_to_install():
    ended = ran("experiments", "compare", setup=BLOCK.format("tyro"))
    assert ended.returncode == 1
    (line,) = ended.stderr.splitlines()
    assert line.startswith("error: the experiments need the package tyro, ")
    assert line.endswith('run pip install -e ".[experiments]" in the checkout.')


NO_SCIKIT_LEARN = """
from importlib.metadata import Distribution, PackageNotFoundError
from_name = Distribution.from_name
def without(name):
    if name == "scikit-learn":
        raise PackageNotFoundError(name)
    return from_name(name)
Distribution.from_name = without
"""


def test_without_scikit_learn_one_line_says_what_to_install(tmp_path):
    """The experiments read its digits and its version without importing it."""
    ended = ran("experiments", "papers", "--out", str(tmp_path), setup=NO_SCIKIT_LEARN)
    assert ended.returncode == 1
    (line,) = ended.stderr.splitlines()
    assert line.startswith("error: the experiments need the package scikit-learn, ")


def test_other_missing_modules_show_a_traceback():
    ended = ran("experiments", setup=BLOCK.format("csv"))
    assert "Traceback" in ended.stderr


def test_ctrl_c_while_importing():
    stop = BLOCK.format("tyro").replace("raise Module", "raise KeyboardInterrupt  # ")
    ended = ran("experiments", "compare", setup=stop)
    assert ended.returncode == 130
    assert ended.stderr.split() == ["Interrupted."]


def test_ctrl_c_says_how_to_go_on(tmp_path):
    """A real signal, during training; then the command that it prints."""
    words = ["compare", "--iterations", "200000", "--evaluations", "1000"]
    restore = "import signal\nsignal.signal(signal.SIGINT, signal.default_int_handler)"
    process = subprocess.Popen(
        program("experiments", *words, setup=restore),
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    with process:
        while not (tmp_path / "results/compare/1/run.json").exists():
            assert process.poll() is None
            time.sleep(0.05)
        time.sleep(1)  # The file exists shortly before the command knows its folder.
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=120)
    assert process.returncode == 130
    assert "Traceback" not in out + err
    again = f"{' '.join(words)} --out results/compare/1 --resume"
    assert err == f"\nInterrupted. To continue, run:\npython -m experiments {again}\n"


def test_tables_continue_by_the_same_command(monkeypatch, capsys):
    def stop(options):
        raise KeyboardInterrupt

    options = commands.COMMANDS["tables"][0]
    monkeypatch.setitem(commands.COMMANDS, "tables", (options, stop))
    monkeypatch.setattr(sys, "argv", ["experiments", "tables", "compare"])
    with pytest.raises(SystemExit) as stopped:
        commands.main()
    assert stopped.value.code == 130
    assert capsys.readouterr().err.endswith("\npython -m experiments tables compare\n")


@pytest.mark.parametrize("out", ["lr[new]", "old[/new]", ":a:", "~/new", "long" * 50])
def test_results_are_in_the_folder_that_was_passed(monkeypatch, tmp_path, capsys, out):
    def write(options, output):
        output.csv("numbers", [{"x": 1}])

    options = commands.COMMANDS["compare"][0]
    monkeypatch.setitem(commands.COMMANDS, "compare", (options, write))
    monkeypatch.setattr(sys, "argv", ["experiments", "compare", f"--out={out}"])
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("USERPROFILE", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    commands.main()
    folder = out.replace("~", str(tmp_path / "home"))
    assert capsys.readouterr().out == f"Wrote numbers.csv to {folder}.\n"
    assert (tmp_path / folder / "numbers.csv").exists()


def test_version(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["experiments", "--version"])
    commands.main()
    printed = capsys.readouterr().out
    assert printed.startswith(f"decentral_jax {dj.__version__}, commit ")
    assert ", jax " in printed
    with pytest.raises(SystemExit) as stopped:
        launch.main(["--version"])
    assert not stopped.value.code
    assert capsys.readouterr().out == f"decentral_jax {dj.__version__}\n"


def test_launch_names_the_unknown_option(capsys):
    for arguments, named in (
        (["--proccesses", "2", "a.py"], "unrecognized arguments: --proccesses"),
        (["a.py", "--processes", "2"], "arguments are required: --processes"),
    ):
        with pytest.raises(SystemExit) as stopped:
            launch.main(arguments)
        assert stopped.value.code == 2
        assert named in capsys.readouterr().err


def test_benchmarks_end_without_a_traceback(capsys):
    def stop(error):
        raise error

    for error, status, line in (
        (KeyboardInterrupt(), 130, "\nInterrupted.\n"),
        (errors.UsageError("out=x"), 2, "error: out=x\n"),
    ):
        with pytest.raises(SystemExit) as stopped:
            command.run(functools.partial(stop, error))
        assert stopped.value.code == status
        assert capsys.readouterr().err == line
    with pytest.raises(SystemExit) as stopped:
        command.parser("Title.\n\nMore.").parse_args(["--version"])
    assert not stopped.value.code
    assert capsys.readouterr().out.startswith(f"decentral_jax {dj.__version__}, commit")


def test_another_version_is_imported_beside_this_one(tmp_path):
    with pytest.raises(errors.UsageError, match="has no package decentral_jax"):
        versions.imported(tmp_path)
    (tmp_path / "decentral_jax").mkdir()
    (tmp_path / "decentral_jax/__init__.py").write_text("import decentral_jax.traces")
    (tmp_path / "decentral_jax/traces.py").write_text("VERSION = 'other'")
    present = sys.modules["decentral_jax.traces"], list(sys.path)
    assert versions.imported(tmp_path).traces.VERSION == "other"
    assert (sys.modules["decentral_jax.traces"], sys.path) == present


def test_lists_the_benchmarks(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["benchmarks"])
    # Another test may have imported it, of which `runpy` would warn.
    monkeypatch.delitem(sys.modules, "benchmarks.__main__", raising=False)
    runpy.run_module("benchmarks", run_name="__main__")
    listed = re.findall(r"^python -m (\S+)\n    \S", capsys.readouterr().out, re.M)
    shown = re.findall(r"python -m (benchmarks\.[\w.]+)", manual())
    parts = [f"benchmarks.speed.{words.split()[0]}" for words in PARTS.values()]
    assert {*shown, *parts} == set(listed)


def test_every_benchmark_uses_the_common_command_line():
    for path in sorted((ROOT / "benchmarks").rglob("*.py")):
        text = path.read_text()
        if "parse_args" in text and path.name != "command.py":
            assert "command.parser(__doc__)" in text
            assert "command.run(main)" in text


def test_lists_the_algorithms(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["experiments", "algorithms"])
    commands.main()
    names = capsys.readouterr().out.splitlines()
    assert names == list(catalog.everything(dj.topology.ring(8), rounds=1))
    assert "DeTAG" in names


@pytest.mark.parametrize(
    ("word", "hint"), [("comapre", r" Did you mean 'compare'\?"), ("xyz", "")]
)
def test_misspelled_commands(fails, word, hint):
    fails(f"^error: command='{word}' is unknown.{hint} Pass one of 'papers'", word)


def test_misspelled_options_are_looked_up_in_their_command(capsys):
    with pytest.raises(SystemExit) as stopped:
        commands.parse(["compare", "--ratez", "1"])
    assert stopped.value.code == 2
    text = capsys.readouterr().err
    assert "--rates" in text
    assert "python -m experiments compare --help" in text
    assert "apam" not in text


def test_the_help_names_all_models(capsys):
    with pytest.raises(SystemExit):
        commands.parse(["compare", "--help"])
    text = capsys.readouterr().out
    assert [name for name in models.MODELS if name not in text] == []


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("rates must be positive", "--rates must be positive"),
        ("data_dir=None, but name='x'", "no --data-dir, but name='x'"),
        ("slow=2 and step_ms=3", "--slow 2 and --step-ms 3"),
        ("read from files: pass data_dir", "read from files: pass --data-dir"),
        ("the rates must_be, x.rates=3, my_rates=2", None),
    ],
)
def test_messages_name_flags(message, expected):
    flags = commands._flags(Compare())
    with pytest.raises(errors.UsageError) as raised, errors.renamed(**flags):
        raise errors.UsageError(message)
    assert str(raised.value) == (expected or message)
