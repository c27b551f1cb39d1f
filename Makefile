# corral: every task of a developer. `make help` lists them.
SHELL := /bin/bash
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
# The tests start hundreds of Python processes, each of which would compile all sources again.
unexport PYTHONDONTWRITEBYTECODE

# What `sim`, `campaign` and `fuzz` take: `make sim SEED=7 BODY=nodes.locks`.
BODY ?= mounts.shared
SEED ?= 1
SECONDS ?= $(if $(filter fuzz,$(MAKECMDGOALS)),60,600)

.PHONY: help install check lint types layers unit test test-changed test-engines test-nodes test-slow test-year test-repair packages test-tools test-wheel test-wheel-nodes test-wheel-engines test-rare stories budgets costs sim campaign campaign-report dlm-model plants fuzz demo interrupts linear oracle providers soak test-compiled test-installed test-deb test-clusters test-san test-san-all test-san-kernel bench bench-dlm bench-group bench-ports bench-peers bench-fusepeers bench-vm bench-lockpeers bench-growth bench-restarts bench-ha bench-diff tree pins deb rpm site system clean

help:  ## this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:[^#]*## /\t/' | expand -t 16

$(STAMP): pyproject.toml $(wildcard src/corral/fuse/direct/*.[ch])
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' || { echo "corral needs Python 3.15 or newer; try: make PYTHON=python3.15 $(MAKECMDGOALS)"; exit 1; }
	@$(PYTHON) -c 'import venv, ensurepip' 2>/dev/null || { echo "Python's venv module is missing. Install it with: sudo apt-get install -y python3-venv"; exit 1; }
	@test -x $(BIN)/pip || $(PYTHON) -m venv --clear $(VENV)  # pip comes last: without it, one was interrupted
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[dev]'
	@touch $@
	@echo "corral is installed in $(VENV); its commands are in $(BIN)"

install: $(STAMP)  ## create .venv and install corral with its tools

LINTED := src tests bench debian rpm docs corral_build.py setup.py examples
lint: $(STAMP)  ## ruff: rules and format
	$(BIN)/ruff check $(LINTED)
	$(BIN)/ruff format --check $(LINTED)

types: $(STAMP)  ## mypy --strict
	$(BIN)/mypy

layers: $(STAMP)  ## import-linter: imports go down only
	$(BIN)/lint-imports --no-cache

# The marker `slow` divides the tests, and so does their place: PROCESSES have real processes, KERNELS have Linux's DLM, TIPC
# or guestmount, tests/installed has new environments, tests/san has guests, and ENGINES is all the rest. So each test, also
# one in a new file or directory, belongs to one target.
PROCESSES := tests/integration tests/released tests/linear tests/conformance tests/year tests/clones
KERNELS := tests/oracle tests/tipc tests/guestmount
ENGINES := tests $(patsubst %,--ignore %,$(PROCESSES) $(KERNELS) tests/installed tests/san)
PYTEST := $(BIN)/pytest --durations 10
# In continuous integration, `test-wheel` runs the tests with the marker `wheel`, and no other target repeats them.
NOT_WHEEL := $(if $(filter true,$(CI)), and not wheel)

unit: $(STAMP)  ## unit tests, scenarios, and the public surface against the released one
	$(PYTEST) -n 2 --dist worksteal -m "not slow" tests/unit tests/scenario tests/golden tests/oracle/test_oracle.py tests/released/test_surface.py

check: lint types layers unit  ## what every commit passes: three minutes on two cores

test: $(STAMP)  ## `check`, and every other test without the marker `slow`: five minutes on two cores
	$(MAKE) --no-print-directory --jobs=3 --keep-going test-nodes test-engines types lint layers

BASE ?= HEAD
test-changed: $(STAMP)  ## what a change must pass: the tests that it can affect, also the slow ones: [BASE=commit] [LIST=1] [ONLY=tests/unit] [OPTIONS='-n 0']
	$(BIN)/python -m tests.support.changed --base $(BASE) $(if $(LIST),--list) $(ONLY:%=--only %) $(OPTIONS)

# Real nodes often wait, so the other tests run at the same time, with a lower priority. Their output comes at their end.
test-engines: LOG := $(VENV)/test-engines.log
test-engines: $(STAMP)
	@nice $(PYTEST) -n 2 --dist worksteal -m "not slow$(NOT_WHEEL)" $(ENGINES) > $(LOG) 2>&1; \
	status=$$?; cat $(LOG); exit $$status

test-nodes: $(STAMP)
	$(PYTEST) -n 3 --dist loadfile --no-loadscope-reorder -m "not slow$(NOT_WHEEL)" $(PROCESSES) $(KERNELS)

test-slow: $(STAMP)  ## the slow tests of the engines: simulations, planted bugs, fuzzing, costs
	$(PYTEST) -n 2 --dist worksteal --timeout 3600 -m "slow$(NOT_WHEEL)" $(ENGINES)

test-rare: $(STAMP)  ## what continuous integration leaves out: Linux's DLM and TIPC, guestmount, and the tests with the marker `rare`
	$(PYTEST) -n 2 --dist worksteal -m slow $(KERNELS)
	$(PYTEST) -n 2 --dist loadgroup --timeout 1800 -m rare tests/san tests/installed
	$(PYTEST) -n 3 --dist loadfile --no-loadscope-reorder --compiled-programs -m rare $(PROCESSES)

.PHONY: test-clones test-direct
test-direct: $(STAMP)  ## direct requests beside clones, kills and losses of power, judged by a model (root): MINUTES=30 [SEED=n]
	$(BIN)/python -m tests.integration.direct --minutes $(MINUTES) $(if $(filter-out file,$(origin SEED)),--seed $(SEED))

test-clones: $(STAMP)  ## two hosts clone the growing image of a guest, on this kernel and on Linux in user mode (root): CLONES=100 for each host
	CLONES=$(or $(CLONES),100) $(PYTEST) -s tests/clones

# These tests wait for more than half of their time, so two at once would leave a processor idle.
test-clusters: $(STAMP)  ## the slow tests with real processes: rolling upgrades, partitions, the demo, other clusters, ssh, Chromium, Prometheus, fsspec, tooz
	$(PYTEST) -n 3 --dist loadfile --no-loadscope-reorder --compiled-programs -m "slow and not rare" $(PROCESSES)

test-year: $(STAMP)  ## all features at once under two troubles at a time, judged by a model (root): MINUTES=60 [SEED=n]
	$(BIN)/python -m tests.year --minutes $(MINUTES) $(if $(filter-out file,$(origin SEED)),--seed $(SEED))

test-repair: $(STAMP)  ## aged filesystems are damaged at random, repaired, and compared with a model: SECONDS=600 [SEED=n]
	$(BIN)/python -m tests.support.gfs.wrecks $(SECONDS) $(if $(filter-out file,$(origin SEED)),$(SEED))

test-san: $(STAMP)  ## two nodes with their own kernels on an iSCSI LUN, under the main faults (root)
	$(PYTEST) -n 2 --dist loadgroup --timeout 1800 -m "not rare" tests/san

test-san-all: $(STAMP)  ## every fault of a SAN at the default timers, with results in dist/san.jsonl (root; hours): [ONLY='three/*/replay'] [OPTIONS='--short --cuts 10']
	set -f; $(BIN)/python -m tests.san $(OPTIONS) $(ONLY)

test-san-kernel: $(STAMP)  ## the tests of coherence between mounts on the Linux 6.1 of a guest (root)
	$(BIN)/python -m tests.san.kernel

test-tools:  ## install every package that a test or the site needs (root; for a machine that only runs tests)
	.ci/install system-packages.txt .ci/packages.txt
	PIP_COMPILE=0 $(MAKE) --no-print-directory install $(VENV)/.docs
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile pandas pyarrow libvirt-python

stories: $(STAMP)  ## real processes and mounts under faults, and broken networks (namespaces)
	$(BIN)/pytest tests/integration/cluster/test_stories.py tests/integration/cluster/test_partitions.py

packages: $(STAMP)  ## build the wheels, the tree and the Debian package that tests install, unless dist/tested has them for these sources
	$(BIN)/python -m tests.support.builds

test-compiled: $(STAMP)  ## the whole test suite, or TESTS="tests/unit/...", against the wheel, whose engines are compiled
	$(BIN)/python -m tests.compiled $(TESTS)

test-wheel: test-wheel-nodes test-wheel-engines  ## the part of `test-compiled` that continuous integration runs

test-wheel-nodes test-wheel-engines: $(STAMP)
	$(BIN)/python -m tests.compiled $(@:test-wheel%=--short%)

test-installed: $(STAMP)  ## corral installed from a git URL, a wheel, a source archive, a tree, the Debian package and the RPM, each in an empty environment; runs the demo there
	$(PYTEST) -n 2 --dist loadgroup -m "not rare" tests/installed

test-deb: $(STAMP)  ## the Debian package, installed in an empty Debian, upgraded and removed (root; needs a mirror of Debian)
	$(BIN)/pytest tests/installed/test_debian.py

budgets: $(STAMP)  ## the CPU time of each folder of tests beside its budget, from the file that CORRAL_TIMES has named during the tests
	$(BIN)/python -m tests.support.durations $(CORRAL_TIMES)

costs: $(STAMP)  ## count the requests, messages, disk operations and calls of usual operations, and write bench/costs.md
	$(BIN)/python -m tests.costs

sim: $(STAMP)  ## one simulated seed again, with its story: SEED=n [BODY=mounts.shared] [TRACE=file]; or SEED=0..99
	$(BIN)/python -m tests.sim.replay $(BODY) $(SEED) $(if $(TRACE),--trace $(TRACE))

campaign: $(STAMP)  ## seed after seed of every simulated body, with the totals in campaign/totals.json; SECONDS=600 [ONLY=body]
	$(BIN)/python -m tests.sim.campaign --seconds $(SECONDS) $(if $(ONLY),--body $(ONLY))

campaign-report: $(STAMP)  ## the totals of the campaign
	$(BIN)/python -m tests.sim.campaign --report

dlm-model: $(STAMP)  ## the lock engine against a dumb second one, random stories, going on where it stopped: SECONDS=600
	$(BIN)/python -m tests.unit.dlm.against_dumb --seconds $(SECONDS)

RUNS ?= 200
NODES ?= 1
providers: $(STAMP)  ## the suites of every contract, the examples, and the demo over each cluster, transport and lock manager that is installed here (root)
	$(BIN)/pytest -n 2 -rs tests/conformance tests/sim/engines/test_presence.py tests/sim/mounts/test_lock_managers.py tests/unit/corrald tests/unit/libdlm \
		tests/unit/mount/test_lockproto.py tests/unit/node/test_providertables.py tests/unit/cli/test_providers.py tests/unit/recipes/test_without_queries.py
	$(BIN)/pytest -rs tests/integration/cluster/test_over.py
	if command -v corosync; then $(BIN)/corral demo --quick --over corosync && OVER=corosync $(BIN)/pytest tests/integration/cluster/test_stories.py tests/integration/files/test_coherence.py; fi
	if test -x /usr/libexec/heartbeat/heartbeat; then $(BIN)/corral demo --quick --over heartbeat; fi
	$(BIN)/python -m tests.tipc
	$(BIN)/pytest -rs tests/oracle/test_libdlm.py

oracle: $(STAMP)  ## the lock engine against the DLM of a Linux in user mode, live: RUNS=200 SEED=1 NODES=1|2; skipped where its packages are missing
	$(BIN)/python -m tests.oracle --runs $(RUNS) --seed $(SEED) --nodes $(NODES)

plants: $(STAMP)  ## every planted bug, and the seed at which its checker catches it
	$(BIN)/python -m tests.plants

fuzz: $(STAMP)  ## hostile bytes for every decoder and engine: SECONDS=60
	$(BIN)/python -m tests.fuzz --seconds $(SECONDS)

demo: $(STAMP)  ## the main job on this machine: three nodes, one filesystem, one kill -9, everything checked
	$(BIN)/corral demo

MOMENTS ?= 25
interrupts: $(STAMP)  ## SIGINT to the demo at MOMENTS (25) moments, with and without FUSE: nothing may be left of it
	$(BIN)/python -m tests.integration.interrupted --moments $(MOMENTS) -- --quick --no-fuse
	$(BIN)/python -m tests.integration.interrupted --moments $(MOMENTS) -- --quick

linear: $(STAMP)  ## real clients of a cluster under kill and pause, every history checked, going on where it stopped: MINUTES=10
	$(BIN)/python -m tests.linear.run --minutes $(MINUTES)

MINUTES ?= $(if $(filter linear,$(MAKECMDGOALS)),10,$(if $(filter test-year,$(MAKECMDGOALS)),60,30))
soak: $(STAMP)  ## MINUTES (30) of a local cluster on saturated cores: nothing slow may be taken for dead
	$(BIN)/python -m bench.soak --minutes $(MINUTES)

bench: $(STAMP)  ## what it costs: locks, recovery, files; one table, results in bench/results
	$(BIN)/python -m bench.wheel dlm
	$(BIN)/python -m bench.wheel locks
	$(BIN)/python -m bench.wheel recovery
	$(BIN)/python -m bench.wheel files
	$(BIN)/python -m bench.report

bench-group: $(STAMP)  ## ordered messages, beside Debian's corosync where it is installed (root; five minutes)
	$(BIN)/python -m bench.wheel group

bench-ports: $(STAMP)  ## requests and messages of ports, beside ZeroMQ with encryption (four minutes)
	$(BIN)/python -m bench.wheel ports

bench-peers: $(STAMP)  ## corral beside GFS2 and OCFS2, on three kernels in user mode (root; half an hour): [OPTIONS='thin-* --filesystems corral OCFS2']
	set -f; $(BIN)/python -m bench.wheel peers $(OPTIONS)

bench-fusepeers: $(STAMP)  ## file operations beside a C server without a cluster and MooseFS, where they are installed (root; five minutes)
	$(BIN)/python -m bench.wheel fusepeers

bench-vm: $(STAMP)  ## images of virtual machines beside a bare LUN, XFS, ext4, the least FUSE server and MooseFS (root; half an hour; OPTIONS)
	$(BIN)/python -m bench.wheel vm $(OPTIONS)

bench-lockpeers: $(STAMP)  ## locks of threads beside Redis and etcd, an idle node beside corosync, where they are installed (five minutes)
	$(BIN)/python -m bench.wheel lockpeers

bench-growth: $(STAMP)  ## what each item costs when there are 10 and 100 times as many: files, locks, programs, nodes (an hour)
	$(BIN)/python -m bench.wheel growth

bench-restarts: $(STAMP)  ## the pause of 200 restarts under SQLite and fio, which check their data (root; half an hour; OPTIONS)
	$(BIN)/python -m bench.wheel restarts $(OPTIONS)

bench-ha: $(STAMP)  ## the restart of protected guests, and the cost of 500 on an idle host (root; twenty minutes; OPTIONS)
	$(BIN)/python -m bench.wheel ha $(OPTIONS)

bench-dlm: $(STAMP)  ## what the lock engine costs, interpreted and compiled, beside one with nothing but locks
	$(BIN)/python -m bench.wheel dlm

bench-diff: $(STAMP)  ## the results in bench/results against the committed ones, and against their targets
	@$(BIN)/python -m bench.report --diff

system:  ## install the Debian packages that tests and demo need
	@.ci/install system-packages.txt

# This command prints the path of the file.
BUILD_TREE = $(BIN)/python -m corral.deploy.trees dist $(if $(filter-out file,$(origin PYTHON)),--python $(PYTHON)) $(WITH:%=--with '%')
tree: $(STAMP)  ## corral with its Python as one file in dist, which hosts install without a compiler: [PYTHON=path] [WITH='package ...']
	@$(BUILD_TREE)

deb: $(STAMP)  ## a Debian package in dist, with the tree of `make tree` or with TREE=file
	tree=$(or $(TREE),$$($(BUILD_TREE))) && $(BIN)/python debian/build.py dist "$$tree"

rpm: $(STAMP)  ## an RPM in dist, with the tree of `make tree` or with TREE=file
	tree=$(or $(TREE),$$($(BUILD_TREE))) && $(BIN)/python rpm/build.py dist "$$tree"

pins: $(STAMP)  ## give the trees the latest release of each library
	$(BIN)/python -m tests.support.pins

$(VENV)/.docs: $(STAMP)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --editable '.[docs]'
	@touch $@

site: $(VENV)/.docs  ## the documents as a site with search and a reference of the API, in dist/site
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

clean:  ## remove what was built
	rm -rf $(VENV) build dist .mypy_cache .ruff_cache .pytest_cache
