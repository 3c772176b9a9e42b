"""Programs written for version 0.1 run after a change of one import line.

`make_expected.py` has written what they print with version 0.1, and its signatures.
"""

import inspect
import json
import operator
import re
from pathlib import Path

import numpy as np
import pytest

from decentral_jax import v0_1

FOLDER = Path(__file__).parent
NUMBER = re.compile(r"[-+]?\d+\.?\d*(?:e[-+]?\d+)?")


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(p.stem for p in FOLDER.glob("programs/*.py")))
def test_programs_print_the_same(name, capsys, standard_promotion):
    program = (FOLDER / "programs" / f"{name}.py").read_text()
    old, new = "import decentral_jax as dj\n", "from decentral_jax import v0_1 as dj\n"
    assert program.count(old) == 1
    exec(compile(program.replace(old, new), name, "exec"), {"__name__": "__main__"})

    printed = capsys.readouterr().out
    expected = (FOLDER / "expected" / f"{name}.txt").read_text()
    words = [re.sub(r"[\s\[\]]+", " ", NUMBER.sub("#", x)) for x in (printed, expected)]
    assert words[0] == words[1]
    numbers = [[float(x) for x in NUMBER.findall(text)] for text in (printed, expected)]
    np.testing.assert_allclose(*numbers, rtol=1e-3, atol=1e-5)


def test_functions_have_the_old_arguments():
    def parameters(function):
        found = inspect.signature(function).parameters
        return {k: p.replace(annotation=p.empty) for k, p in found.items()}

    for name, text in json.loads((FOLDER / "signatures.json").read_text()).items():
        old = parameters(eval(f"lambda {text[1:-1]}: None"))
        new = parameters(operator.attrgetter(name)(v0_1))
        assert old.items() <= new.items(), name
        assert name.partition(".")[0] in [*v0_1.__all__, "engine"]
        by_position = [k for k, p in old.items() if p.kind is p.POSITIONAL_OR_KEYWORD]
        assert list(new)[: len(by_position)] == by_position, name
