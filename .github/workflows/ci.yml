# The README's test command on every supported Python, then linters and documentation. The
# test command runs all tests each night, and a quick selection otherwise. `.ci/run` runs
# the same checks on one machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}-${{ github.event_name }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.11", jax: "jax==0.10.0", name: oldest }
          - { python: "3.12", jax: "", name: newest }
          - { python: "3.13", jax: "", name: newest }
    name: Python ${{ matrix.python }}, ${{ matrix.name }} JAX
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: pyproject.toml
      - name: README's test command
        run: |
          echo "${{ matrix.jax }}" > "$RUNNER_TEMP/constraints.txt"
          export PIP_CONSTRAINT="$RUNNER_TEMP/constraints.txt"
          bash -euc "$(grep '^pip install.*pytest' README.md) $ALL"
        env:
          ALL: ${{ contains(fromJSON('["schedule", "workflow_dispatch"]'), github.event_name) && '--sweeps' || '' }}
      - name: Programs and stored data of all releases
        run: tests/released/check
      - if: matrix.python == '3.13'
        run: .ci/tree_mode

  lint:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
          cache: pip
          cache-dependency-path: pyproject.toml
      - run: pip install -e ".[lint]"
      - run: ruff check .
      - run: ruff format --check .
      - run: pyright

  compiled:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
          cache: pip
          cache-dependency-path: pyproject.toml
      - run: pip install -e ".[test,tpu]"
      - run: python -m pytest tests/benchmarks/test_compiled.py

  # Flax holds JAX back in the other jobs. Who does not use Flax gets the newest one.
  without_flax:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: pip install -e . chex pytest pytest-xdist
      - run: python -m pytest tests/contracts/test_trajectories.py

  # The experiments, which the other jobs include, need later versions than the library.
  lower_bounds:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: pip install -e . chex pytest pytest-xdist jax==0.10.0 optax==0.2.6
      - run: python -m pytest tests/contracts/test_trajectories.py

  # Each in its own environment, and as root, for a network namespace with only loopback.
  trainers:
    if: contains(fromJSON('["schedule", "workflow_dispatch"]'), github.event_name)
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: keras, packages: "keras grain" }
          - { name: tunix, packages: "google-tunix" }
          - { name: maxtext, packages: "'maxtext[tpu]'" }
          - { name: levanter, packages: "--pre marin-levanter" }
          - { name: kauldron, packages: "kauldron 'jax<0.12.2'" }
          - { name: flax, packages: "'.[flax]'" }
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - run: pip install -e ".[sites]" pytest pytest-xdist ${{ matrix.packages }}
      - run: sudo "$(command -v python)" -m pytest -n0 tests/sites/trainers/test_{trainers,keras}.py -k ${{ matrix.name }}

  docs:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
          cache: pip
          cache-dependency-path: pyproject.toml
      - run: pip install -e ".[docs]"
      - run: python -m sphinx -W --keep-going -b html docs docs/_build/html
      - run: python -m sphinx -W -b doctest docs docs/_build/doctest

  package:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: pip install build
      - run: python -m build
      - name: Tests from the source archive
        run: |
          mkdir "$RUNNER_TEMP/archive"
          tar -xzf dist/*.tar.gz -C "$RUNNER_TEMP/archive" --strip-components=1
          cd "$RUNNER_TEMP/archive"
          python -m venv .venv
          .venv/bin/pip install ".[test]"
          .venv/bin/python -m pytest tests/topology tests/exchange tests/mixing tests/experiments/test_folders.py
