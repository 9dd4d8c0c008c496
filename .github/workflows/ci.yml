name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  quick:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, macos-15]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make test PYTHON=python

  # Nodes do not run on Windows, and the fixtures in tests/conftest.py need `fork`.
  windows:
    runs-on: windows-2025
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install --constraint requirements-dev.txt ".[test,django]"
      - run: >-
          python -m pytest --noconftest tests/support/windows/without_nodes.py tests/unit/testing
          tests/unit/app/test_durable_steps.py tests/unit/app/test_workflows.py

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # The script installs Debian packages, and some tests need root for network namespaces.
    container:
      image: debian:12
      options: --init --privileged
    steps:
      - name: Install what the checkout and the script need
        run: |
          apt-get update -qq
          apt-get install -qq --yes ca-certificates curl gcc git make
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # The compatibility tests run released versions from the history.
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install Python
        run: |
          micromamba create --yes --override-channels --channel conda-forge \
            --prefix /opt/python "python=$(cat .python-version)"
          ln -s /opt/python/bin/python3 /usr/local/bin/python3
      - run: .ci/run
