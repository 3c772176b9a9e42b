"""Shows that the default run catches each deliberate fault in `tests/breaks.toml`.

`python -m tests.support.breaks [NAME ...]` makes one fault at a time in a copy of the
checkout. It runs the test that the entry names, and the whole default run if that test
passes or is no longer in it. The default run must pass without a fault.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.support.paths import ROOT


def run_pytest(checkout, *arguments):
    """Returns the lines that pytest prints."""
    command = sys.executable, "-m", "pytest", "-q", "--tb=no", *arguments
    environment = os.environ | {"PYTHONPATH": str(checkout)}
    done = subprocess.run(
        command, cwd=checkout, env=environment, capture_output=True, text=True
    )
    return done.stdout.splitlines()


def first_failure(checkout, *arguments):
    lines = run_pytest(checkout, "-x", *arguments)
    return next((line for line in lines if line.startswith("FAILED ")), None)


def failure_with(fault, checkout, default_run):
    file = checkout / fault["file"]
    sound = file.read_text("utf-8")
    if sound.count(fault["old"]) != 1:
        sys.exit(f"{fault['file']} has changed: adapt the entry {fault['name']}")
    file.write_text(sound.replace(fault["old"], fault["new"]), "utf-8")
    test = fault["test"]
    failure = test in default_run and first_failure(checkout, "-n0", test)
    failure = failure or first_failure(checkout)
    file.write_text(sound, "utf-8")
    return failure


def main(names):
    entries = tomllib.loads((ROOT / "tests/breaks.toml").read_text("utf-8"))["break"]
    faults = {entry["name"]: entry for entry in entries}
    if unknown := set(names) - faults.keys():
        sys.exit(f"tests/breaks.toml has no entry {min(unknown)}")
    missed = 0
    with tempfile.TemporaryDirectory() as folder:
        checkout = Path(folder) / "checkout"
        shutil.copytree(ROOT, checkout, ignore=shutil.ignore_patterns("*venv"))
        default_run = run_pytest(checkout, "--collect-only", "-n0")
        for name in names or faults:
            failure = failure_with(faults[name], checkout, default_run)
            print(f"{name}: {failure or 'NOT CAUGHT'}", flush=True)
            missed += not failure
    print(f"{len(names or faults) - missed} caught, {missed} not caught")
    return int(missed > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
