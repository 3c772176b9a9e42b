"""Fixtures for tests of several folders, and a guard of the default run."""

import logging
import os
import shlex

import pytest

from decentral_jax._core import checks

NAMESPACE_COMMANDS = ("ip", "unshare")


@pytest.fixture
def repository_on_path(monkeypatch, pytestconfig):
    """Lets the processes that a test starts import the library and the helpers."""
    monkeypatch.setenv("PYTHONPATH", str(pytestconfig.rootpath))


@pytest.fixture(scope="session")
def refused_commands(pytestconfig, tmp_path_factory):
    """In the default run, replaces the commands that create network namespaces.

    Their replacements fail, also in child processes, and append their command line to
    the file that this fixture returns.
    """
    folder = tmp_path_factory.mktemp("commands")
    log = folder / "refused.txt"
    with pytest.MonkeyPatch.context() as monkeypatch:
        if pytestconfig.option.markexpr == "not slow":
            for name in NAMESPACE_COMMANDS:
                record = f'echo "{name} $*" >> {shlex.quote(str(log))}'
                (folder / name).write_text(f"#!/bin/sh\n{record}\nexit 1\n")
                (folder / name).chmod(0o755)
            monkeypatch.setenv("PATH", str(folder), prepend=os.pathsep)
        yield log


@pytest.fixture(autouse=True)
def no_namespaces_in_the_default_run(refused_commands):
    """Fails a test that tried to create a namespace, even if it then skipped."""
    yield
    if refused_commands.exists():
        commands = refused_commands.read_text()
        refused_commands.unlink()
        pytest.fail(
            "The default run creates no network namespaces. Give this test the "
            f"marker `slow`, because it runs:\n{commands}"
        )


@pytest.fixture
def warnings(caplog):
    """The log, in which warnings that earlier tests have caused appear again."""
    checks.warn_once.cache_clear()
    return caplog


@pytest.fixture
def no_warnings(warnings):
    """Fails a test in which the library logs a warning."""
    yield
    records = [x for x in warnings.get_records("call") if x.levelno >= logging.WARNING]
    assert not [x.getMessage() for x in records if x.name.startswith("decentral_jax")]
