# On a fresh machine with Python 3.11 or later and make:
#   make cluster   start a local three-member cluster
#   make test      install the test dependencies and run the tests
# `make help` lists the other targets.

# Prefer the distribution's interpreter. It has profile-guided optimization, which a pyenv build lacks by default.
ifndef PYTHON
PYTHON := $(shell /usr/bin/python3 -c 'import ensurepip, sys, venv; assert sys.version_info >= (3, 11)' 2>/dev/null \
	&& echo /usr/bin/python3 || echo python3)
endif
# Without cached bytecode, every member that a test starts would compile Tercet again.
unexport PYTHONDONTWRITEBYTECODE
VENV ?= .venv
BIN := $(VENV)/bin
TOOLS := .tools
# Number of parallel test processes. Four keep two cores busy if many tests wait for servers.
WORKERS ?= 4
# Seconds after which a test fails, including the setup of its fixtures.
TEST_TIMEOUT ?= 600
PYTEST_OPTIONS = -n $(WORKERS) --dist loadgroup --no-loadscope-reorder --timeout $(TEST_TIMEOUT)
# `make fast` runs the basic tests of these paths: the core, and the drivers that run it and store its data.
FAST_TESTS := tests/core tests/net/replica tests/net/storage tests/net/sweeps/test_wal_sweeps.py
# `make test-lowest` runs the basic tests of these paths, which cover the main use of most dependencies.
LOWEST_TESTS := tests/net/real tests/net/storage tests/net/statemachine tests/net/values tests/e2e/member/test_restart.py \
	tests/net/server/auth/test_jwt.py tests/net/tls/test_pem.py tests/net/proxies/dns/test_zone.py \
	tests/net/client/bridges/test_asyncio_bridge.py tests/sim/search/test_simulate.py
# Only these costly tests notice an AnyIO that is too old.
LOWEST_COSTLY_TESTS := tests/net/client/recipes/spread/test_spread_on_asyncio.py
# This test uses every core until it ends, so it runs alone. Next to other tests, both would take longer.
SATURATING_TEST := tests/e2e/calls/test_call_flood.py
# The newest release, on which `make nightly` checks what differs between releases, such as asyncio's cancellation.
NEWEST_PYTHON := 3.15
NIGHTLY_MINUTES ?= 30
# The parts of `make nightly`. The GitHub workflow gives each one a job, because a job may take at most six hours.
NIGHTLY_PARTS ?= tool-test-nightly tool-test-unpinned tool-test-newest-python new-seeds tool-zoo tool-test-blocks \
	tool-simulate-packages tool-simulate-servers tool-simulate-applications tool-test-windows tool-statefulset tool-upstream tool-soak

.PHONY: help install cluster fast check unit test test-extended test-packages test-lowest lint-scripts coverage nightly docs dist clean

help:
	@echo "make install        install into .venv; then run: . .venv/bin/activate"
	@echo "make cluster        run a three-member cluster on client ports 2379, 22379 and 32379"
	@echo "make fast           lint, and test the core, the Raft loop and storage: Python only, about a minute"
	@echo "make check          lint and type-check only"
	@echo "make unit           run tests only; select with PYTEST_ARGS=tests/sim or PYTEST_ARGS='-k wal'"
	@echo "make test           lint, type-check and run the basic tests; installs Debian's etcd and etcdctl"
	@echo "make test-extended  costly tests, and tests with etcd 3.7, PostgreSQL, a browser and other software"
	@echo "make test-packages  published packages and database drivers in the simulator"
	@echo "make test-lowest    test storage, state machines and a restart with the lowest allowed dependencies; about a minute"
	@echo "make lint-scripts   lint the pages' JavaScript and the GitHub workflow; CI runs this and the four test targets"
	@echo "make coverage       report the branches that the basic tests take, by package; select with PYTEST_ARGS"
	@echo "make nightly        the long searches, the newest Python and libraries, new seeds, the zoo, published software, Wine, Kubernetes, the upstream suites and the soak; takes hours"
	@echo "make docs           build the documentation site into build/site; PYODIDE=1 adds the lessons' what-if branches, and needs npm"
	@echo "make dist           build the sdist, and the wheel from it, into dist"
	@echo "make clean          remove build products and tools; cluster data is kept"
	@echo "Benchmarks, fuzzers and further suites: $(BIN)/python -m tests.tools --help"

include tests/tools/install.mk

# Always install again, because the version is that of the commit at the time of the installation.
install:
	@$(MAKE) --no-print-directory --assume-new=pyproject.toml $(VENV)/.run-installed

cluster: $(VENV)/.run-installed
	@exec $(BIN)/tercet cluster $(CLUSTER_ARGS)

fast: WORKERS = 2  # these tests do not wait
fast: $(VENV)/.dev-installed
	$(BIN)/ruff check .
	$(BIN)/python -m tests.support.project.style
	$(BIN)/pytest -q -n $(WORKERS) --timeout $(TEST_TIMEOUT) --tier=basic -m 'not needs' $(FAST_TESTS) $(PYTEST_ARGS)

check: $(VENV)/.dev-installed
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/python -m tests.support.project.style
	$(BIN)/lint-imports
	$(BIN)/mypy
	MYPYPATH=src:examples $(BIN)/mypy examples/*.py

unit: $(VENV)/.dev-installed
	$(BIN)/pytest $(PYTEST_OPTIONS) $(PYTEST_ARGS)

test:
	@$(MAKE) --no-print-directory -j 3 basic-tests quiet-checks

test-extended: software
	$(BIN)/pytest -q --timeout $(TEST_TIMEOUT) --tier=extended $(SATURATING_TEST)
	$(BIN)/pytest -q $(PYTEST_OPTIONS) --tier=extended --ignore=$(SATURATING_TEST) $(PYTEST_ARGS)

# Each suite installs its own packages. None keeps two cores busy.
test-packages: bytecode debian
	@$(MAKE) --no-print-directory -j 2 --output-sync tool-simulate-packages tool-simulate-drivers \
		PACKAGE_OPTIONS='--only servers --only clusters' PYTEST_ARGS="-m 'not nightly'"

test-lowest: WORKERS = 2  # these tests do not wait
test-lowest: lowest-versions
	$(LOWEST_VENV)/bin/pytest -q $(PYTEST_OPTIONS) --tier=basic $(LOWEST_TESTS) $(PYTEST_ARGS)
	$(LOWEST_VENV)/bin/pytest -q $(PYTEST_OPTIONS) -m 'not nightly' $(LOWEST_COSTLY_TESTS)

lint-scripts: tool-lint-scripts

coverage: bytecode debian-basic
	$(BIN)/python -m tests.tools test-coverage $(PYTEST_OPTIONS) --tier=basic $(PYTEST_ARGS)

# One part at a time, because several have deadlines. A failure does not stop the later parts.
nightly:
	@$(MAKE) --no-print-directory -j 1 --keep-going $(NIGHTLY_PARTS)

docs: $(VENV)/.dev-installed $(if $(PYODIDE),$(TOOLS)/browser/.installed)
	$(BIN)/mkdocs build

# `build` makes the wheel from the sdist, so a file that the sdist lacks is missing from the wheel too.
dist:
	rm -rf dist build/wheel *.egg-info && $(PYTHON) -m venv build/wheel
	build/wheel/bin/python -m pip install --quiet --disable-pip-version-check build
	build/wheel/bin/pyproject-build >build/dist.log 2>&1 || { cat build/dist.log; exit 1; }
	@ls dist/*

clean:
	rm -rf $(VENV) $(TOOLS) .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist *.egg-info

# The rest are steps of the targets above, which make runs in parallel or continues after.
.PHONY: basic-tests quiet-checks new-seeds

# Collecting once compiles the test modules, which every worker would otherwise do at the same time.
basic-tests: WORKERS = 3  # few of these tests wait, and each worker collects all tests
basic-tests: bytecode debian-basic
	@$(BIN)/pytest --collect-only >/dev/null || true
	$(BIN)/pytest -q $(PYTEST_OPTIONS) --tier=basic $(PYTEST_ARGS)

# These run during the tests, so they print their output only if they fail.
quiet-checks: $(VENV)/.dev-installed
	@mkdir -p build
	@MAKEFLAGS= $(MAKE) --no-print-directory VENV=$(VENV) check >build/checks.log 2>&1 || \
		{ cat build/checks.log; echo "lint or types failed: see build/checks.log"; exit 1; }

# The first seed is the current time, and the range is longer than the campaign can run.
new-seeds: $(VENV)/.run-installed
	first=$$(($$(date +%s) / 200 * 200 + 1)); $(BIN)/tercet campaign run --seeds $$first..$$((first + 86399)) --jobs 2 --minutes $(NIGHTLY_MINUTES)

TOOL_OPTIONS = $(PYTEST_ARGS)
tool-simulate-packages: TOOL_OPTIONS = $(PACKAGE_OPTIONS) $(PYTEST_ARGS)
tool-zoo: TOOL_OPTIONS = --jobs 2
tool-lint-scripts tool-statefulset tool-upstream tool-soak: TOOL_OPTIONS =
tool-%: $(VENV)/.dev-installed
	$(BIN)/python -m tests.tools $* $(TOOL_OPTIONS)
