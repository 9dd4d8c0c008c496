name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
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
          apt-get install -qq --yes ca-certificates curl gcc git make python3-dev python3-venv
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # The compatibility tests run released versions from the history.
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - run: .ci/run
