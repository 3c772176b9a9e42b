# Calls the steps of `.ci/run`, each on its own machine. `.ci/run --help` describes them.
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
  each_change:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        step: [newest, slow, all_turns, experiments, oldest, lint, docs,
          gpus_oldest, gpus_newest, tpus, without_flax, python_3_12, package]
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # `.ci/turn` counts the commits.
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run ${{ matrix.step }}

  nightly:
    if: contains(fromJSON('["schedule", "workflow_dispatch"]'), github.event_name)
    runs-on: ubuntu-latest
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        step: [slow_oldest, race, browser, trainers]
    steps:
      - uses: actions/checkout@v6
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run ${{ matrix.step }}
