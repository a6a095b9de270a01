# The targets of .ci/run, side by side.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  # PyTorch's CPU build; the CUDA build would fill half of a runner's disk.
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        targets: [docs lint test, test-rest, test-floor, test-ddp]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2
        if: matrix.targets == 'test-floor'
      - run: make ${{ matrix.targets }}
