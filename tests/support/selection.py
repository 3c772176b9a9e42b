"""A plugin of pytest that chooses the cases of a run; see docs/development.md."""

import collections
import functools
import json
import os
import re
import subprocess
import zlib

import pytest

from tests.support.paths import ROOT

DURATIONS = ROOT / "tests" / "durations.json"
NEW_FILE_SECONDS = 30
# The default run leaves these out. They test no part of the library, or
# depend on threads, processes, and the clock.
SLOW_FOLDERS = "benchmarks", "experiments", "engine", "launch", "processes"
# A sample of the registry begins with the papers and the recommended calls.
CENTRAL = {
    *("detag_default", "detagm", "def_a_block", "d_grab", "apam", "mll_sgd"),
    *("send_less", "send_less_streaming", "send_less_flat"),
    *("send_less_long_period", "for_workers"),
}
LEFT_OUT = pytest.StashKey[tuple[int, int]]()  # so many cases, of so many
MOST_PROCESSES = 4  # Each takes about 2 GB, and compiles much of what the others do.


def pytest_addoption(parser):
    switches = {
        "--all": "all tests, also slow ones, with samples of the long lists of cases",
        "--sweeps": "all cases of all tests, which takes hours",
        "--one-case": "one case of each test, or those that are marked quick",
        "--store-durations": "write the seconds of each file, by which parts divide",
    }
    for name, description in switches.items():
        parser.addoption(name, action="store_true", help=description)
    parser.addoption(
        "--part",
        type=part_number,
        metavar="K/N",
        help="the K-th of N groups of files of --all, which take about the same time",
    )


def part_number(text):
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not (found and 1 <= int(found[1]) <= int(found[2])):
        raise pytest.UsageError(f"--part must be like 1/4 to 4/4, got {text}")
    return int(found[1]), int(found[2])


def is_default_run(config):
    # Processes of pytest-xdist receive the options, but not where arguments came from.
    option = config.option
    paths = {(config.invocation_params.dir / x).resolve() for x in option.file_or_dir}
    is_named = paths - {ROOT, ROOT / "tests"} or names_cases(config)
    return not (is_named or option.all or option.sweeps or option.part)


def names_cases(config):
    """Returns whether the command selects cases itself, of which none may be lost."""
    option = config.option
    names_tests = any("::" in x for x in option.file_or_dir)
    # Without a failure, `--lf` changes nothing.
    has_failures = hasattr(config, "cache") and config.cache.get("cache/lastfailed", {})
    repeats_failures = has_failures and option.lf
    return bool(names_tests or option.keyword or option.markexpr or repeats_failures)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config):
    """Among slow tests, a further process uses the time in which they wait."""
    named = config.option.file_or_dir
    if config.option.capture == "no" or (named and all("::" in x for x in named)):
        return 0
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 2
    return min(cores + (not is_default_run(config)), MOST_PROCESSES)


def pytest_itemcollected(item):
    if item.nodeid.startswith(tuple(f"tests/{x}/" for x in SLOW_FOLDERS)):
        item.add_marker("slow")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    option = config.option
    if is_default_run(config):
        chosen = of_each_test(one_case, without(items, "slow", "sweep"))
    elif option.one_case:
        chosen = of_each_test(one_case, without(items, "sweep"))
    elif option.sweeps or names_cases(config):
        chosen = set(items)
    else:
        chosen = of_each_test(sample, without(items, "sweep"))
    if option.part:
        number, count = option.part
        files = divided({*map(file_of, items)}, stored_durations(), count)[number - 1]
        chosen = {item for item in chosen if file_of(item) in files}
    config.stash[LEFT_OUT] = len(items) - len(chosen), len(items)
    if hasattr(config, "workeroutput"):
        config.workeroutput["left_out"] = config.stash[LEFT_OUT]
    config.hook.pytest_deselected(items=[x for x in items if x not in chosen])
    items[:] = [x for x in items if x in chosen]


def without(items, *markers):
    return [x for x in items if not any(map(x.get_closest_marker, markers))]


def of_each_test(choose, items):
    tests = collections.defaultdict(list)
    for item in items:
        tests[name_of(item)].append(item)
    return {case for cases in tests.values() for case in choose(cases)}


def name_of(item):
    return item.nodeid.partition("[")[0]


def file_of(item):
    """All examples in docstrings count as one file."""
    file = item.nodeid.partition("::")[0]
    return file if file.startswith("tests/") else "decentral_jax"


def one_case(cases):
    """Returns the cases that are marked `quick`, or else one.

    The name of the test determines that one, so that all tests together meet most
    algorithms and layouts, and a new test changes nothing for the others.
    """
    marked = [case for case in cases if case.get_closest_marker("quick")]
    return marked or [cases[zlib.crc32(name_of(cases[0]).encode()) % len(cases)]]


def sample(cases):
    """Returns as many cases as the marker `sample` says, with the most distinct values.

    So algorithms, dtypes, and layouts are paired up, and not multiplied.
    """
    marker = cases[0].get_closest_marker("sample")
    if marker is None or marker.args[0] >= len(cases):
        return cases
    (count,) = marker.args
    if marker.kwargs.get("rotates"):
        return [cases[(num_commits() * count + k) % len(cases)] for k in range(count)]

    def rank(case):
        is_central = not CENTRAL.isdisjoint(case.callspec.id.split("-"))
        return not is_central, zlib.crc32(case.nodeid.encode())

    left = {
        case: {(name, repr(value)) for name, value in case.callspec.params.items()}
        for case in sorted(cases, key=rank)
    }
    # The cases of the default run are among them.
    chosen = one_case(without(cases, "slow") or cases)[:count]
    seen = set().union(*map(left.pop, chosen))
    while len(chosen) < count:
        chosen.append(max(left, key=lambda case: len(left[case] - seen)))
        seen.update(left.pop(chosen[-1]))
    return chosen


@functools.cache
def num_commits():
    """Returns 0 outside of a repository, as in the source archive."""
    if not (ROOT / ".git").exists():
        return 0
    command = "git", "rev-list", "--count", "HEAD"
    return int(subprocess.run(command, cwd=ROOT, capture_output=True).stdout or 0)


def divided(files, durations, count):
    """Returns groups of files. A file stays whole, because its tests share results."""

    def seconds(file):
        return durations.get(file, NEW_FILE_SECONDS)

    groups = [[] for _ in range(count)]
    # The stored files come first, so that a new or deleted one moves none of them.
    stored = sorted(durations, key=seconds, reverse=True)
    for file in stored + sorted(files - durations.keys()):
        min(groups, key=lambda group: sum(map(seconds, group))).append(file)
    return groups


def stored_durations():
    return json.loads(DURATIONS.read_text("utf-8"))


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node):
    """With pytest-xdist, only the workers collect. One that crashed has no output."""
    if counts := getattr(node, "workeroutput", {}).get("left_out"):
        node.config.stash[LEFT_OUT] = counts


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter, config):
    yield  # The list of failures comes first.
    if config.option.store_durations and not hasattr(config, "workerinput"):
        store_durations(terminalreporter)
    left_out, collected = config.stash.get(LEFT_OUT, (0, 0))
    if left_out:
        terminalreporter.write_line(
            f"This run is a sample: it left out {left_out:,} of {collected:,} cases.\n"
            "`pytest --all` has the slow tests, too, and `pytest --sweeps` every case.",
            yellow=True,
        )


def store_durations(terminalreporter):
    measured = collections.Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                measured[file_of(report)] += report.duration
    durations = stored_durations() | measured
    kept = {k: round(x) for k, x in sorted(durations.items()) if (ROOT / k).exists()}
    DURATIONS.write_text(json.dumps(kept, indent=1) + "\n", "utf-8")
