# The targets of .ci/run for each change, and `make nightly` each night.
# `make lint-scripts` lints this file, but it has never run on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 1 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  make:
    name: make ${{ matrix.target }}
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target: [test, test-lowest, lint-scripts, test-packages, test-extended]
    container: &container
      # The tests install packages of Debian 12, and build etcd with Go.
      image: golang:1.26-bookworm
      # They also create network namespaces, FUSE mounts and loop devices, and need orphans to be reaped.
      options: --privileged --init
    env:
      TARGET: ${{ matrix.target }}
    steps: &steps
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
      - run: make "$TARGET"

  nightly:
    name: make nightly (${{ matrix.part }})
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        part:
          - tool-test-nightly
          - tool-test-unpinned
          - tool-test-newest-python
          - new-seeds
          - tool-zoo
          - tool-test-blocks
          - tool-simulate-packages
          - tool-simulate-servers
          - tool-simulate-applications
          - tool-test-windows
          - tool-statefulset
          - tool-upstream
          - tool-soak
    container: *container
    env:
      TARGET: nightly
      NIGHTLY_PARTS: ${{ matrix.part }}
    steps: *steps
