# The installers of environments and of other software. The Makefile includes this file, and suites.py asks for its targets.

# The options of pip that select the versions for $(VENV).
PINS := -c constraints.txt
# What `make test` needs. Keep the programs equal to BASIC_PROGRAMS in tests/support/plugins/tiers.py.
BASIC_PACKAGES := etcd-server etcd-client curl iproute2
BASIC_PROGRAMS := etcd etcdctl curl ip
# What `make test-extended` needs in addition.
DEBIAN_PACKAGES := nghttp2-client chromium postgresql redis-server gcc libc6-dev golang-go golang-etcd-server-dev prometheus \
	bind9-dnsutils haproxy nginx dnsperf bind9 unbound dnsmasq-base libnss3-tools prometheus-node-exporter jq fuse3 e2fsprogs firefox-esr
PROGRAMS := h2load chromium node npm psql redis-server cc prometheus dig haproxy nginx dnsperf named unbound dnsmasq pk12util prometheus-node-exporter jq \
	fusermount3 mkfs.ext4 firefox-esr
# Debian installs HAProxy and nginx in a directory that is only on root's path.
export PATH := $(PATH):/usr/sbin
# etcd 3.4's v2 tests are built from Debian's sources with Debian's Go compiler.
FILES := /usr/lib/go/bin/go /usr/share/gocode/src/go.etcd.io/etcd
# etcd releases that the client is tested against, in addition to Debian's 3.4.
ETCD_35 := 3.5.36
ETCD_36 := 3.6.17
ETCD_37 := 3.7.5
KUBERNETES := 1.34.3
# The formatter and linter of the pages' scripts.
BIOME := 2.6.12
# The linter of the GitHub workflow.
ACTIONLINT := 1.7.12
# The installer that can select the lowest allowed versions, and the environment that gets them.
UV := 0.14.0
LOWEST_VENV := build/lowest
# The part of the extra `dev` that `make test-lowest` needs. The rest would raise the versions of Tercet's dependencies.
LOWEST_DEV := 'anyio>=4.7' 'pydantic>=2.12' 'pytest-timeout>=2.3' 'pytest-trio>=0.8' 'pytest-xdist>=3.8'
# The tests that run published packages in the simulator.
PUBLISHED := tests/sim/host_os/published

.PHONY: software bytecode lowest-versions debian-basic debian debootstrap nats ssh tools etcd-tools

# Without Debian's python3-venv, venv fails and leaves an interpreter without pip, which the next run must not use.
$(VENV)/bin/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
		{ echo "need Python 3.11 or later; select one with: make PYTHON=python3.12 ..." >&2; exit 1; }
	$(PYTHON) -m venv $(VENV) || { rm -f $@; exit 1; }

$(VENV)/.run-installed: pyproject.toml constraints.txt | $(VENV)/bin/python
	@echo "installing into $(VENV) ..."
	@$(call install-checkout,-e '.[testing]')
	@touch $@

$(VENV)/.dev-installed: pyproject.toml constraints.txt | $(VENV)/bin/python
	@echo "installing into $(VENV), with the test dependencies ..."
	@$(call install-checkout,--no-compile -e '.[dev]')
	@touch $@ $(VENV)/.run-installed

# For this layout, setuptools installs an import hook, which type checkers cannot follow. They read the .pth file.
# The pinned pip installs twice as fast as the one of Debian 12.
define install-checkout
	{ $(BIN)/python -m pip install --disable-pip-version-check $(PINS) pip && \
		$(BIN)/python -m pip install --disable-pip-version-check $(PINS) $(1); } >$(VENV)/install.log 2>&1 || \
		{ cat $(VENV)/install.log; exit 1; }; \
	echo "$(CURDIR)/src" >"$$($(BIN)/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/tercet-src.pth"
endef

bytecode: $(VENV)/.dev-installed
	@$(BIN)/python -m compileall -q src/tercet core net sim jepsen_like reports

# The environment is new each time, because an installer keeps a version that satisfies the range.
lowest-versions:
	$(PYTHON) -m venv --clear $(LOWEST_VENV)
	$(LOWEST_VENV)/bin/python -m pip install --quiet --disable-pip-version-check uv==$(UV)
	$(LOWEST_VENV)/bin/uv pip install --quiet --python $(LOWEST_VENV)/bin/python --resolution lowest-direct \
		-e '.[testing,tracing,dask]' $(LOWEST_DEV)

# Install the software that the tests of the other tiers need.
software:
	@$(MAKE) --no-print-directory -j 3 bytecode debian etcd-tools
	@$(MAKE) --no-print-directory -j 3 tools

debian-basic:
	@$(call apt-install,$(BASIC_PROGRAMS),$(BASIC_PACKAGES))

debian: debian-basic
	@$(call apt-install,$(PROGRAMS) $(FILES),$(DEBIAN_PACKAGES) $(if $(shell command -v npm),,nodejs npm))

debootstrap:
	@$(call apt-install,debootstrap ip pgrep,debootstrap iproute2 procps)

nats:
	@$(call apt-install,nats-server,nats-server)

ssh:
	@$(call apt-install,ssh,openssh-client)

# If one of the programs or files $(1) is missing, install the packages $(2) as root, or else print the command.
define apt-install
	missing=; for name in $(1); do command -v $$name >/dev/null || test -e $$name || missing="$$missing $$name"; done; \
	if [ -z "$$missing" ]; then exit 0; fi; \
	packages="$(strip $(2))"; \
	if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
		echo "installing $$packages ..."; \
		.ci/apt-get update -qq && .ci/apt-get install -y -qq --no-install-recommends $$packages; \
	else \
		echo "missing:$$missing; tests that need them are skipped. On Debian, as root:"; \
		echo "  apt-get install $$packages"; \
	fi
endef

# Third-party etcd clients, each in its own directory to isolate its dependencies.
tools: $(TOOLS)/python-etcd3/.installed $(TOOLS)/patroni/.installed $(TOOLS)/node/.installed $(TOOLS)/browser/.installed \
	$(TOOLS)/node-etcd/.installed $(TOOLS)/etcd3gw/.installed $(TOOLS)/vip-manager/.installed $(VENV)/published/.installed \
	$(VENV)/applications/.installed etcd-tools

etcd-tools: $(TOOLS)/bin/etcd37 $(TOOLS)/bin/etcdctl37 $(TOOLS)/bin/etcdutl37

# A new release replaces the programs that were built from the previous one.
$(TOOLS)/bin/etcd37 $(TOOLS)/bin/etcdctl37 $(TOOLS)/bin/etcdutl37: $(TOOLS)/etcd-$(ETCD_37)

$(TOOLS)/etcd-$(ETCD_37):
	@mkdir -p $(@D) && rm -f $(TOOLS)/etcd-* $(TOOLS)/bin/etcd*37 && touch $@

# Go's build cache already has most of their packages from the server.
$(TOOLS)/bin/etcdctl37 $(TOOLS)/bin/etcdutl37: | $(TOOLS)/bin/etcd37
	@tests/support/e2e/build_etcd.sh $(ETCD_37) $@ $(@F:37=)

$(TOOLS)/bin/etcd%:
	@tests/support/e2e/build_etcd.sh $(ETCD_$*) $@

$(TOOLS)/python-etcd3/.installed:
	$(PYTHON) -m venv $(TOOLS)/python-etcd3
	$(TOOLS)/python-etcd3/bin/python -m pip install --quiet --disable-pip-version-check --no-compile etcd3==0.12.0 'protobuf<4' 'tenacity<7' grpcio
	@touch $@

$(TOOLS)/etcd3gw/.installed:
	$(PYTHON) -m venv $(TOOLS)/etcd3gw
	$(TOOLS)/etcd3gw/bin/python -m pip install --quiet --disable-pip-version-check --no-compile etcd3gw==2.8.0
	@touch $@

$(TOOLS)/patroni/.installed:
	$(PYTHON) -m venv $(TOOLS)/patroni
	$(TOOLS)/patroni/bin/python -m pip install --quiet --disable-pip-version-check --no-compile 'patroni[etcd,etcd3]==4.1.5' 'psycopg[binary]' aetcd==1.0.0
	@touch $@

$(TOOLS)/node/.installed:
	@if command -v npm >/dev/null; then \
		mkdir -p $(TOOLS)/node && npm install --silent --no-audit --no-fund --prefix $(TOOLS)/node etcd3@1.1.2 && touch $@; \
	fi

$(TOOLS)/actionlint/.installed:
	@if command -v micromamba >/dev/null; then \
		micromamba create --quiet --yes --prefix $(abspath $(@D)) --channel conda-forge actionlint=$(ACTIONLINT) && touch $@; \
	fi

$(TOOLS)/biome/.installed:
	@if command -v npm >/dev/null; then \
		mkdir -p $(@D) && npm install --silent --no-audit --no-fund --ignore-scripts --save-exact --prefix $(@D) \
			@biomejs/biome@$(BIOME) && touch $@; \
	fi

# The package includes its native module prebuilt, so its install scripts are not needed.
$(TOOLS)/node-etcd/.installed:
	@if command -v npm >/dev/null; then \
		mkdir -p $(TOOLS)/node-etcd && npm install --silent --no-audit --no-fund --ignore-scripts --prefix $(TOOLS)/node-etcd \
			node-etcd@7.0.0 && touch $@; \
	fi

# Unpacked, not installed: the package would start a service.
$(TOOLS)/vip-manager/.installed:
	@if command -v apt-get >/dev/null; then \
		mkdir -p $(TOOLS)/vip-manager && cd $(TOOLS)/vip-manager && apt-get download -qq vip-manager && \
			dpkg -x vip-manager_*.deb . && touch .installed || echo "no vip-manager: its test is skipped"; \
	fi

# Pyodide, for exported pages that run "what if?" branches in the browser.
$(TOOLS)/browser/.installed: | $(VENV)/.dev-installed
	@if command -v npm >/dev/null; then $(BIN)/python -m tercet.reports.player.pyodide_bundle $(TOOLS)/browser && touch $@; fi

$(VENV)/applications/.installed: $(PUBLISHED)/applications.txt | $(VENV)/.dev-installed
	rm -rf $(@D)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --no-warn-conflicts --target $(@D)/site-packages -r $<
	@touch $@

$(TOOLS)/servers/bin/postgres:
	@command -v micromamba >/dev/null || { echo "install micromamba, which fetches PostgreSQL and Redis from conda-forge" >&2; exit 1; }
	micromamba create --quiet --yes --prefix $(abspath $(TOOLS))/servers --channel conda-forge postgresql redis-server

# aiocluster asks for Python 3.13, and its test supplies what older versions lack.
$(VENV)/published/.installed: $(PUBLISHED)/requirements.txt | $(VENV)/.dev-installed
	rm -rf $(@D)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --no-warn-conflicts --ignore-requires-python \
		--target $(@D)/site-packages -r $<
	@touch $@

$(TOOLS)/python3.%/bin/python:
	@command -v micromamba >/dev/null || { echo "install python3.$*, or micromamba, which fetches it from conda-forge" >&2; exit 1; }
	micromamba create --quiet --yes --prefix $(abspath $(TOOLS))/python3.$* --channel conda-forge python=3.$*

$(VENV)/python$(NEWEST_PYTHON)/.installed: pyproject.toml constraints.txt | $(VENV)/.dev-installed
	@if command -v micromamba >/dev/null; then \
		rm -rf $(@D) && \
		micromamba create --quiet --yes --no-pyc --prefix $(abspath $(@D)) --channel conda-forge python=$(NEWEST_PYTHON) pip && \
		$(@D)/bin/python -m pip install --quiet --disable-pip-version-check --root-user-action ignore --no-compile -c constraints.txt \
			-e '.[testing]' anyio pytest-timeout pytest-trio pytest-xdist && touch $@; \
	fi

# `mutate` imports only mutmut's operators, which are not a documented interface.
$(VENV)/mutmut/.installed: tests/tools/install.mk | $(VENV)/.dev-installed
	rm -rf $(@D)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --no-deps --target $(@D)/site-packages \
		mutmut==3.10.0 libcst==1.10.0
	@touch $@

# The libraries with which `service` uses PostgreSQL.
$(VENV)/pgqueuer/.installed: tests/tools/install.mk constraints.txt | $(VENV)/.dev-installed
	rm -rf $(@D)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --no-warn-conflicts $(PINS) \
		--target $(@D)/site-packages asyncpg==0.32.0 pgqueuer==1.6.0
	@touch $@

# The clients with which `features` and `calls` compare Tercet's. They use the environment's grpcio and protobuf.
$(VENV)/peers/.installed: tests/tools/install.mk | $(VENV)/.dev-installed
	rm -rf $(@D)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --target $(@D)/site-packages \
		aetcd==1.0.0 etcd-sdk-python==0.0.7 nats-py==2.17.0
	@touch $@

# The compiler has its own environment, so that an update of constraints.txt does not change its output.
$(VENV)/protoc/.installed: tests/tools/generate/requirements.txt
	$(PYTHON) -m venv --clear $(@D)
	$(@D)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile --no-deps -r $<
	@touch $@

$(VENV)/windows/.installed: pyproject.toml constraints.txt tests/tools/windows/install.sh tests/tools/windows/python | $(VENV)/.dev-installed
	@$(call apt-install,wine x86_64-w64-mingw32-ld,wine wine64 binutils-mingw-w64-x86-64)
	rm -rf $(@D)
	tests/tools/windows/install.sh $(@D) $(BIN)/python
	@touch $@

# Debian has no CoreDNS, and its nginx is too old for `resolve`.
$(TOOLS)/discovery/bin/coredns:
	@command -v micromamba >/dev/null || { echo "install micromamba, which fetches nginx and CoreDNS from conda-forge" >&2; exit 1; }
	micromamba create --quiet --yes --prefix $(CURDIR)/$(TOOLS)/discovery --channel conda-forge 'nginx>=1.27.3' coredns

$(TOOLS)/kubernetes/bin/kubectl $(TOOLS)/kubernetes/bin/coredns:
	@command -v micromamba >/dev/null || { echo "install micromamba: it fetches Kubernetes from conda-forge" >&2; exit 1; }
	micromamba create --yes --quiet --prefix $(abspath $(TOOLS))/kubernetes --channel conda-forge \
		kubernetes-server=$(KUBERNETES) kubernetes-node=$(KUBERNETES) kubernetes-client=$(KUBERNETES) coredns
