"""The table that `python -m decentral_jax.peers` shows, and its arguments."""

import io
import re

import pytest
from rich.console import Console

from decentral_jax.peers.__main__ import main, table


@pytest.mark.parametrize("name", ["loss[train]", "accuracy[/top5]", "[red]", ":a:"])
def test_names_of_metrics_are_shown_as_they_are(name):
    state = {
        **{"peer": 0, "step": 3, "metrics": {name: 0.5}},
        **{"received": 0, "neighbors": {}},
    }
    console = Console(file=io.StringIO(), width=120)
    console.print(table({0: state}, {}, 1.0))
    assert f" {name} " in console.file.getvalue()


@pytest.mark.parametrize(
    ("variable", "arguments", "message"),
    [
        ("127.0.0.1:0,node1", [], "each entry of DECENTRAL_JAX_PEERS must .* 'node1'"),
        # Arguments take precedence.
        ("node1", ["127.0.0.1"], "each address must .* got '127.0.0.1'"),
    ],
)
def test_wrong_addresses_are_named_in_one_line(
    monkeypatch, capsys, variable, arguments, message
):
    monkeypatch.setenv("DECENTRAL_JAX_PEERS", variable)
    with pytest.raises(SystemExit, match="2"):
        main(arguments)
    assert re.fullmatch(f"{message}\\.\n", capsys.readouterr().err)


@pytest.mark.parametrize(
    "text", ["127.0.0.1:1,127.0.0.1:2", "*:7000", "5-1@a.test:7000"]
)
def test_addresses_as_people_paste_them(text, capsys):
    with pytest.raises(SystemExit, match="1"):
        main([text])
    assert f"no peer answers at {text.replace(',', ', ')};" in capsys.readouterr().err
