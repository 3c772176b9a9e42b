"""Command line of the experiments. To begin, run `python -m experiments papers`."""

import dataclasses
import importlib
import shlex
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import tyro

from experiments import folders, named_runs, report
from experiments.errors import UsageError, check_among, renamed
from experiments.language import options as language
from experiments.papers import claims, first_look, successors
from experiments.papers.apam import command as apam
from experiments.papers.d_grab import command as d_grab
from experiments.papers.def_a import command as def_a
from experiments.papers.detag import command as detag
from experiments.papers.detag.spectral_gap import command as spectral_gap
from experiments.papers.mll_sgd import command as mll_sgd
from experiments.quality import flat, pace, slow_links
from experiments.relatives import async_diloco, compare, hostile, published
from experiments.reproduce import options as reproduce
from experiments.settings import RunOptions
from experiments.suite import options as suite
from experiments.training import provenance


def _imported_late(module: str) -> Callable[..., Any]:
    """Returns a module's `run`, so that other commands need not wait for nnx."""
    return lambda *args: importlib.import_module(f"experiments.{module}").run(*args)


# Maps each command name to its options class and its function. If the options are
# `RunOptions`, the function also receives an output that the command line closes.
COMMANDS: dict[str, tuple[type, Callable[..., Any]]] = {
    "papers": (first_look.Papers, first_look.run),  # first, so that new users find it
    "algorithms": (compare.Algorithms, compare.list_algorithms),
    "reproduce": (reproduce.Reproduce, _imported_late("reproduce.command")),
    "apam": (apam.Apam, apam.run),
    "async-diloco": (async_diloco.AsyncDiLoCo, async_diloco.run),
    "claims": (claims.Claims, claims.run),
    "compare": (compare.Compare, compare.run),
    "d-grab": (d_grab.DGraB, d_grab.run),
    "def": (def_a.ErrorFeedback, def_a.run),
    "detag": (detag.DeTAG, detag.run),
    "hostile": (hostile.Hostile, hostile.run),
    "language": (language.Language, _imported_late("language.command")),
    "mll-sgd": (mll_sgd.MultiLevel, mll_sgd.run),
    "pace": (pace.Pace, pace.run),
    "published": (published.Published, published.run),
    "flat": (flat.Flat, flat.run),
    "spectral-gap": (spectral_gap.SpectralGap, spectral_gap.run),
    "successors": (successors.Successors, successors.run),
    "suite": (suite.Suite, _imported_late("suite.command")),
    "tables": (named_runs.Tables, named_runs.run),
    "worth": (slow_links.Worth, slow_links.run),
}
PROGRAM = "python -m experiments"


def parse(arguments: Sequence[str] | None = None) -> Any:
    """Parses a command line into the options of a command, without running it.

    Args:
      arguments: Arguments after `python -m experiments`, by default of this process.

    Raises:
      UsageError: If there is no command of that name.
    """
    name, *rest = (sys.argv[1:] if arguments is None else list(arguments)) or [""]
    config = (tyro.conf.OmitArgPrefixes,)
    if name in COMMANDS:
        prog = f"{PROGRAM} {name}"
        return tyro.cli(COMMANDS[name][0], prog=prog, args=rest, config=config)
    if name and not name.startswith("-"):
        check_among("command", [name], COMMANDS)
    return tyro.extras.subcommand_cli_from_dict(
        {name: options for name, (options, _) in COMMANDS.items()},
        prog=PROGRAM,
        description="Experiments with decentralized training algorithms. To begin, run "
        f"`{PROGRAM} papers`, which takes half a minute. To print the versions of "
        "all packages, pass --version.",
        args=[name or "--help", *rest],
        config=config,
    )


def run(options: Any) -> Any:
    """Runs the command that the options belong to, and returns its results.

    Raises:
      UsageError: If an option, or a file that an option names, cannot be used. The
        message names options by their flags.
    """
    name, command = next(
        (name, command)
        for name, (kind, command) in COMMANDS.items()
        if kind is type(options)
    )
    for field in dataclasses.fields(options):
        if isinstance(path := getattr(options, field.name), Path):
            setattr(options, field.name, path.expanduser())  # the shell may not do it
    with renamed(**_flags(options)):
        if not isinstance(options, RunOptions):
            return command(options)
        options.check()
        # From here on, the options name the folder of this run.
        options.out = folders.claim(name, options)
        try:
            output = report.Output(options)
            results = command(options, output)
        except UsageError:
            folders.discard(options.out)
            raise
        output.close()
        return results


def main() -> None:
    """Runs the command line.

    Exits with status 2 if options or files cannot be used, and with status 130 after
    Ctrl-C, with the command that continues the run.
    """
    if sys.argv[1:] == ["--version"]:
        print(provenance.versions())
        return
    options = None
    try:
        options = parse()
        run(options)
    except UsageError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        print(f"\nInterrupted.{_continuation(options)}", file=sys.stderr)
        sys.exit(130)


def _continuation(options: Any) -> str:
    """Formats the command that continues an interrupted run, if there is one."""
    words = sys.argv[1:]
    if isinstance(options, RunOptions):
        if options.out is None:
            return ""
        if not any(word.startswith("--out") for word in words):
            words = [*words, "--out", str(options.out)]
        if not options.resume:
            words = [*words, "--resume"]
    elif not isinstance(options, named_runs.Tables | reproduce.Reproduce):
        return ""
    return f" To continue, run:\n{PROGRAM} {shlex.join(words)}"


def _flags(options: Any) -> dict[str, str]:
    """Returns the flags of all options, including those of nested dataclasses."""
    flags = {}
    for field in dataclasses.fields(options):
        value = getattr(options, field.name)
        if dataclasses.is_dataclass(value):
            flags |= _flags(value)
        else:
            flags[field.name] = f"--{field.name.replace('_', '-')}"
    return flags
