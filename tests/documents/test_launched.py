"""The manual's first programs run unchanged in several processes."""

import re

import pytest

from decentral_jax import launch
from tests.support.launched import python_command
from tests.support.pages import programs

# D-GraB also loads its examples in each process.
PAGES = "docs/quickstart.md", "docs/papers/d_grab.md"


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES)
def test_two_processes_end_where_one_does(page, capfd, monkeypatch, repository_on_path):
    monkeypatch.setenv("JAX_NUMPY_DTYPE_PROMOTION", "standard")
    # The quickstart prints accuracies, so its last loss is printed here.
    is_quickstart = "quickstart" in page
    end = "print(f'{workers.gather(loss).mean():.2f}')\n" if is_quickstart else ""
    program = (programs(page)[0] + end).replace(":.2f", ":.5f")
    results = []
    for processes in 1, 2:
        code = launch.run(python_command(program), processes=processes)
        out, error = capfd.readouterr()
        assert code == 0, error[-3000:]
        assert "False" not in out
        for rank in range(processes):
            numbers = re.findall(rf"^\[{rank}\].* (\d+\.\d+)$", out, re.M)
            results.append([*map(float, numbers)])
    alone, first, second = results
    print(page, "alone:", alone, "in two processes:", first)
    assert alone
    assert first == second
    # Two-bit messages amplify rounding.
    assert first == pytest.approx(alone, abs=0.01 if is_quickstart else 1e-3)
