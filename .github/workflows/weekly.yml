# The tests that are too long for every change, or that need root.
name: Weekly tests

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  # PyTorch's CPU build; the CUDA build would fill half of a runner's disk.
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        include:
          - command: >-
              make setup && .venv/bin/pip install -c tools/constraints.txt torchvision &&
              make test-release
            packages: gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
          - command: make test-floor FLOOR="keras2 or oldest or not slow"
            micromamba: true
          # This stack has Keras 2 as the package tf_keras, beside Keras 3.
          - command: PYTEST_ADDOPTS="-m keras2" python3 tools/matrix.py databricks-15.4 --tests all
            micromamba: true
          - command: make test-ucx
            micromamba: true
          - command: sudo --preserve-env env "PATH=$PATH" make test-links
            packages: nftables tcpdump openssh-server
          - command: sudo --preserve-env env "PATH=$PATH" make test-slurm
            packages: slurmctld slurmd slurm-client munge libpmix-dev
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2
        if: matrix.micromamba
      - run: sudo apt-get update && sudo apt-get install --yes ${{ matrix.packages }}
        if: matrix.packages
      - run: ${{ matrix.command }}
