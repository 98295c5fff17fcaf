# You need only Python 3.15 or newer and make. Each target creates the virtual environment that it needs in .venv.

PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
PEERS := $(VENV)/peers
DOCS := $(VENV)/docs
INSTALLED := $(VENV)/.installed
INSTALLED_TQ := $(VENV)/.installed-tq
INSTALLED_SDKS := $(VENV)/.installed-sdks
INSTALLED_LIBRARIES := $(VENV)/.installed-libraries
INSTALLED_HOSTS := $(VENV)/.installed-hosts
INSTALLED_TYPESCRIPT := $(VENV)/typescript/.installed
MERMAID_VERSION := 13.0.0
MERMAID := $(DOCS)/mermaid-$(MERMAID_VERSION).tgz
CONSTRAINTS := deploy/constraints.txt
# UV=path installs packages with uv, which is several times faster than pip but does not read its configuration.
install_in = $(if $(UV),$(UV) pip install --python $(1),$(1)/bin/python -m pip install --disable-pip-version-check) --quiet
create_environment = $(if $(UV),$(UV) venv --quiet --seed --allow-existing --python $(PYTHON),$(PYTHON) -m venv) $(1)
INSTALL := $(call install_in,$(VENV)) --constraint $(CONSTRAINTS)
MINUTES ?= 10
NODES ?= 1
SEED ?=
RUNS ?=
ROUNDS ?=
SYNC_MS ?=
KIND ?=
LINKS ?=
HOSTS ?=
HOST_PYTHON ?=
RETRY ?=
QUICK ?=
ONLY ?=
SEARCH ?=
TESTS ?=
STAGE ?=
PYTEST_OPTIONS ?=

PYTEST := $(BIN)/python -m pytest --dist=loadfile --no-loadscope-reorder --durations=20 $(PYTEST_OPTIONS)
HOST_TESTS := tests/integration/cluster/embedded/hosts
# These depend the most on the version of Python.
WORKER_TESTS := $(addprefix tests/unit/,app durable runtime serialization testing worker) \
	$(addprefix tests/integration/cluster/,tasks/test_app.py tasks/test_durable_execution.py workers/test_timeout_stress.py \
		workers/test_restarts.py workers/test_worker.py workers/test_worker_lifecycle.py embedded) \
	--ignore=tests/unit/app/workflows --ignore=tests/unit/testing/test_documented.py --ignore=$(HOST_TESTS)
# RETRY=1 runs failed tests of real processes once more, but only after a complete run (exit status 1).
RETRY_FAILED := $(if $(RETRY),--cache-clear || { test $$? = 1 && $(BIN)/python -m tests.tools.retry; })

# The tests start hundreds of processes. Without cached bytecode, each process would compile all of tq.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help

## Run tq
.PHONY: demo cluster cluster-up cluster-down

demo: $(INSTALLED_TQ)  ## index the standard library on three brokers while a worker and the leader are killed
	$(BIN)/python -m cluster.demo

cluster: $(INSTALLED_TQ)  ## run three nodes until Ctrl-C, with their data in data/ [LINKS=1 lets you partition them]
	@$(BIN)/python -m cluster.up $(if $(LINKS),--links)

cluster-up: $(INSTALLED_TQ)  ## start three nodes in the background, and wait until they elect a leader
	@$(BIN)/python -m cluster.up --background $(if $(LINKS),--links)

cluster-down: $(INSTALLED_TQ)  ## stop the three nodes
	@$(BIN)/python -m cluster.up --down

## Develop
.PHONY: help install check format docs clean

help:  ## list the targets
	@awk -F ':.*## ' '/^## / { printf "\n%s\n", substr($$0, 4) } /^[a-z-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

install: $(INSTALLED)  ## create .venv, and install tq and the development tools

check: $(INSTALLED)  ## check types, lint rules and formatting
	$(BIN)/python -m mypy
	$(BIN)/python -m ruff check .
	$(BIN)/python -m ruff format --check .

format: $(INSTALLED)  ## format the code and apply the linter's automatic fixes
	$(BIN)/python -m ruff check --fix .
	$(BIN)/python -m ruff format .

docs: $(DOCS)/.installed $(MERMAID)  ## build the documentation site in build/docs/site; fails on broken links; needs npm
	$(DOCS)/bin/python docs/site/build.py $(MERMAID)
	@echo "To read it, run: $(PYTHON) -m http.server --bind 127.0.0.1 --directory build/docs/site"

clean:  ## remove the virtual environment, build output and tool caches
	rm -rf $(VENV) build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis

## Test
.PHONY: test test-slow test-unit test-integration test-worker test-old-manual test-release test-hosts test-all coverage

# tests/support/suites.py assigns each test to a suite.
test: $(INSTALLED)  ## run the core's quick unit tests, and smoke tests with real brokers and workers
	$(PYTEST) --numprocesses=2 --suite=quick

test-slow: test-unit test-integration  ## run the following two targets

test-unit: $(INSTALLED) $(INSTALLED_SDKS)  ## run the unit tests that are not quick
	$(PYTEST) --numprocesses=3 --suite=unit

test-integration: $(INSTALLED) $(INSTALLED_SDKS)  ## run the simulations, models, upgrades and tests of real processes [RETRY=1]
	$(PYTEST) --numprocesses=4 --suite=integration $(RETRY_FAILED)

test-worker: $(INSTALLED)  ## run the worker and durable execution tests [PYTHON=python3.16 VENV=.venv/3.16] [RETRY=1]
	$(PYTEST) --numprocesses=3 $(WORKER_TESTS) $(RETRY_FAILED)

test-old-manual: $(INSTALLED) $(INSTALLED_SDKS) $(INSTALLED_LIBRARIES) $(INSTALLED_HOSTS)  ## run the examples in the manual of 0.15.0 against the current code
	$(BIN)/python -m tests.tools.old_manual --durations=20 --numprocesses=3 --dist=loadfile

test-release: $(INSTALLED) $(INSTALLED_SDKS) $(INSTALLED_TYPESCRIPT) $(INSTALLED_LIBRARIES) $(INSTALLED_HOSTS)  ## run the tests that CI leaves out: older releases, deployments and benchmarks [TESTS=paths] [RETRY=1]
	$(PYTEST) --numprocesses=4 --suite=release $(TESTS) $(RETRY_FAILED)

test-hosts: $(INSTALLED) $(INSTALLED_HOSTS)  ## test embedded mode under every host, with tq's wheel in a new environment [HOST_PYTHON=3.15] [RETRY=1]
	$(BIN)/python -m tests.tools.release.host_environment $(VENV)/hosts $(HOST_PYTHON)
	export HOSTS_BIN=$(abspath $(VENV))/hosts/bin; $(PYTEST) --numprocesses=3 --dist=load $(HOST_TESTS) $(RETRY_FAILED)

test-all: test test-slow test-release test-old-manual  ## run every test

coverage: $(INSTALLED) $(INSTALLED_SDKS)  ## report the lines and branches that CI's tests miss, subprocesses included [TESTS=paths]
	rm -rf build/coverage
	$(BIN)/python -m coverage run -m pytest --dist=loadfile --numprocesses=2 -m 'not release' $(TESTS); status=$$?; \
		$(BIN)/python -m coverage combine --quiet && $(BIN)/python -m coverage report && exit $$status

## Search for faults
.PHONY: sim combinations differential torture soak powerloss mutants

sim: $(INSTALLED)  ## run simulation scenarios with new seeds [MINUTES=10 or RUNS=count] [SEED=first] [KIND=cluster]
	$(BIN)/python -m tests.simulation.cluster --minutes $(MINUTES) $(if $(SEED),--seed $(SEED)) $(if $(RUNS),--runs $(RUNS)) \
		$(addprefix --kind ,$(KIND))

combinations: $(INSTALLED)  ## run durable operations under random combinations of circumstances [MINUTES=10] [SEED=number]
	$(BIN)/python -m tests.simulation.combination --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

differential: $(INSTALLED)  ## run random workflows on the previous release and on this code, and group the differences [RUNS=5000] [SEED=first]
	$(BIN)/python -m tests.tools.differential $(if $(RUNS),--runs $(RUNS)) $(if $(SEED),--seed $(SEED))

torture: $(INSTALLED)  ## kill, pause and partition real brokers and workers, and verify the results [MINUTES=10] [NODES=3] [HOSTS=1] [SEED=n]
	$(BIN)/python -m tests.tools.torture --nodes $(NODES) --minutes $(MINUTES) $(if $(SEED),--seed $(SEED)) \
		$(if $(HOSTS),--hosts)

soak: $(INSTALLED)  ## apply a steady load and report growth in resource use [MINUTES=10] [NODES=3] [RATE=tasks per second]
	$(BIN)/python -m tests.tools.soak --nodes $(NODES) --minutes $(MINUTES) $(if $(RATE),--rate $(RATE))

powerloss: $(INSTALLED)  ## simulate a power loss at each sync of a real store, and check recovery
	$(BIN)/python -m tests.system.powerloss

mutants: $(INSTALLED)  ## break a copy of the code with each mutation, and require its recorded test to fail [ONLY=name] [SEARCH=1] [QUICK=1]
	$(BIN)/python -m tests.tools.mutants $(if $(ONLY),--only "$(ONLY)") $(if $(SEARCH),--search) $(if $(QUICK),--quick)

## Measure
.PHONY: bench bench-counts bench-sweep bench-docs bench-peers

bench: $(INSTALLED_TQ)  ## run the benchmarks once [NODES=3]
	$(BIN)/tq bench --nodes $(NODES)

bench-counts: $(INSTALLED)  ## count the bytecode instructions of one task by process and package, and those of the previous release [NODES=3]
	$(BIN)/python -m tests.tools.bytecodes --nodes $(NODES) --previous --cpu --layers

bench-sweep: $(INSTALLED)  ## compare each feature's cost with the previous release [NODES=3] [SYNC_MS=2] [ROUNDS=7] [ONLY=pattern]
	$(BIN)/python -m tests.tools.sweep --nodes $(NODES) $(if $(SYNC_MS),--sync-ms $(SYNC_MS)) \
		$(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(ONLY),--only "$(ONLY)")

bench-docs: $(INSTALLED)  ## measure tq, and update the performance page and the README [PART=capacity or steady] [ROUNDS=5]
	$(BIN)/python -m tests.tools.performance $(PART) $(if $(ROUNDS),--rounds $(ROUNDS))

bench-peers:  ## compare tq with other systems and update the performance page [PART=tasks, backlog, loopback or startup; see docs/internals/benchmarks.md for others] [ROUNDS=5]; needs redis-server, rabbitmq-server
	@$(MAKE) --no-print-directory install VENV=$(PEERS) PYTHON="$$($(PYTHON) tests/tools/peers/python.py)"
	$(PEERS)/bin/python -m pip install --quiet --disable-pip-version-check --requirement tests/tools/peers/requirements.txt
	$(if $(filter asyncio,$(PART)),$(PEERS)/bin/python -m pip install --quiet --disable-pip-version-check --no-warn-conflicts --upgrade --target $(PEERS)/asyncio --requirement tests/tools/peers/coroutines/requirements.txt)
	$(if $(filter steps,$(PART)),npm install --silent --ignore-scripts --prefix $(PEERS)/npm @restatedev/restate-server-linux-x64)
	$(PEERS)/bin/python -m tests.tools.peers $(PART) $(if $(ROUNDS),--rounds $(ROUNDS)) --publish

## Regenerate files
.PHONY: pages manifests constraints test-costs

pages: $(INSTALLED)  ## regenerate the reference pages in docs/ and tq.proto
	$(BIN)/python -m tests.tools.docs.cli_reference docs/reference/cli.md docs/reference/configuration.md
	$(BIN)/python -m tests.tools.docs.api_reference
	$(BIN)/python -m tests.tools.docs.defaults_reference
	$(BIN)/python -m tests.tools.docs.protocol_vectors
	$(BIN)/python -m tests.tools.docs.protoset
	$(BIN)/python -m tests.tools.docs.state_diagram

manifests: $(INSTALLED)  ## regenerate deploy/kubernetes/ from the Helm chart; needs helm
	$(BIN)/python -m tests.system.deploy.kubernetes.manifests

constraints: $(INSTALLED)  ## pin the newest allowed version of every dependency in deploy/constraints.txt
	$(BIN)/python -m uv pip compile --quiet --upgrade --universal --python-version 3.15 --all-extras --no-annotate \
		--custom-compile-command 'make constraints' --output-file $(CONSTRAINTS) \
		pyproject.toml tests/integration/language_models/requirements.txt $(HOST_TESTS)/requirements.txt

test-costs: $(INSTALLED)  ## measure the core's unit tests, and list those that are too costly for the quick suite
	$(BIN)/python -m tests.tools.costs

## Release
.PHONY: test-bounds containers kubernetes celery-guide platforms release release-status

test-bounds: $(INSTALLED)  ## test tq with the lowest and with the newest allowed versions of its dependencies
	$(BIN)/python -m tests.tools.dependency_bounds

containers: $(INSTALLED)  ## build the image and test deploy/ in containers; needs root [BASE=an image with Python] [ONLY=name]
	TQ_CONTAINERS=1 $(if $(BASE),TQ_BASE=$(BASE)) $(BIN)/python -m pytest -v -o faulthandler_timeout=0 $(if $(ONLY),-k "$(ONLY)") \
		$(patsubst %,tests/system/deploy/test_%.py,composition embedded one_machine three_machines install_safety install_upgrades)

kubernetes: $(INSTALLED)  ## test the Helm chart and the manifests against a Kubernetes control plane; needs root, see docs/operations/kubernetes.md
	TQ_KUBERNETES=1 $(BIN)/python -m pytest -v -o faulthandler_timeout=0 tests/system/deploy/kubernetes

celery-guide: $(INSTALLED)  ## test the features in Celery's user guide on both tq and Redis; needs redis-server
	TQ_CELERY_GUIDE=1 $(BIN)/python -m pytest tests/integration/celery_guide

platforms: $(INSTALLED)  ## check types and the availability of wheels for macOS and Windows
	$(BIN)/python -m tests.tools.platforms

release: $(INSTALLED)  ## run the release stages that are due, and build the packages in dist/ once all have passed [STAGE=names]
	$(BIN)/python -m tests.tools.release $(addprefix --stage=,$(STAGE))

release-status: $(INSTALLED)  ## show which release stages are due, and why
	@$(BIN)/python -m tests.tools.release --status

# The environments that the targets above need.

$(BIN)/python:
	@$(PYTHON) -c 'import sys; v = sys.version_info; v >= (3, 15) or sys.exit("tq needs Python 3.15 or newer, this is %d.%d: make PYTHON=python3.15 ..." % v[:2])'
	@$(call create_environment,$(VENV))

# The development tools are many times as large as tq, so the targets that only run tq do not install them.
$(INSTALLED_TQ): pyproject.toml $(CONSTRAINTS) | $(BIN)/python
	$(INSTALL) --editable .
	@touch $@

$(INSTALLED): pyproject.toml $(CONSTRAINTS) | $(BIN)/python
	$(INSTALL) --editable '.[dev]'
	@touch $@ $(INSTALLED_TQ)

$(INSTALLED_SDKS): tests/integration/language_models/requirements.txt | $(INSTALLED)
	$(INSTALL) --requirement $<
	@touch $@

$(INSTALLED_LIBRARIES): tests/integration/libraries/requirements.txt | $(INSTALLED)
	$(INSTALL) --requirement $<
	@touch $@

$(INSTALLED_HOSTS): $(HOST_TESTS)/requirements.txt | $(INSTALLED)
	$(INSTALL) --requirement $<
	@touch $@

# These tools generate and compile a client for the HTTP API. The generator needs Java.
$(INSTALLED_TYPESCRIPT): | $(INSTALLED)
	$(INSTALL) --no-deps --upgrade --target $(@D) openapi-generator-cli==7.29.0
	java -jar $(@D)/openapi_generator_cli/openapi-generator.jar version
	npm install --silent --no-audit --prefix $(@D) typescript@7.1.2
	@touch $@

$(DOCS)/.installed: docs/site/requirements.txt
	@test -x $(DOCS)/bin/python || $(call create_environment,$(DOCS))
	$(call install_in,$(DOCS)) --requirement $<
	@touch $@

$(MERMAID): | $(DOCS)/.installed
	npm pack --silent --pack-destination $(@D) mermaid@$(MERMAID_VERSION)
