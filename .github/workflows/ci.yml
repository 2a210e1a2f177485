# The targets of .ci/run, in parallel. `make lint-scripts` lints this file, but it has never run on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target: [test, lint-scripts, test-packages, test-extended]
    container:
      # The tests install packages of Debian 12, and build etcd with Go.
      image: golang:1.26-bookworm
      # They also create network namespaces, FUSE mounts and loop devices, and need orphans to be reaped.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade test builds an earlier commit
      - name: Install Python
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          .ci/apt-get update
          .ci/apt-get install -y python3-venv python3-dev
      - uses: actions/setup-node@v4
        with:
          node-version: 22
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make ${{ matrix.target }}
