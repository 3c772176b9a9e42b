"""The line that shows the progress of the engine."""

import io

import pytest

from decentral_jax import engine
from tests.support.engine.plain_runs import X

pytestmark = pytest.mark.usefixtures("no_thread_left")


def test_a_progress_line_for_a_second_run():
    stream = io.StringIO()
    stream.isatty = lambda: True
    show = engine.progress_line(stream, every=0.5)
    # The first run ends, and the second one is interrupted.
    show(engine.Progress(4, 4, 100.0, 0, 0, 0, X))
    show(engine.Progress(1, 4, 0.6, 0, 0, 0, X))
    show(engine.Progress(3, 4, 50.0, 0, 0, 0, X))
    show(engine.Progress(2, 4, 0.7, 0, 0, 0, X))
    for applied in (1, 2, 3, 4):
        assert f"{applied} of 4 gradients" in stream.getvalue()


@pytest.mark.parametrize("terminal", [True, False])
def test_progress_line(terminal):
    stream = io.StringIO()
    stream.isatty = lambda: terminal
    show = engine.progress_line(stream, every=0.5)
    for applied, seconds in ((1, 0.1), (2, 0.4), (3, 0.6), (4, 1.0)):
        show(engine.Progress(applied, 4, seconds, 2, 1, 0, X))
    last = "4 of 4 gradients, 4.0 per second, staleness 2, 1 refused, 0 replaced"
    *others, end = stream.getvalue().split(last)
    if terminal:
        assert end == "\x1b[K\n"
        assert [line.split()[0] for line in others[0].split("\r")[1:-1]] == ["1", "3"]
    else:
        assert (others, end) == ([""], "\n")
