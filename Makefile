# From a bare machine with Python (3.11 or newer) and make: every target makes its own environment in .venv first.

PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
PEERS := $(VENV)/peers
DOCS := $(VENV)/docs
INSTALLED := $(VENV)/.installed
MINUTES ?= 10
NODES ?= 1
SEED ?=
RUNS ?=
KIND ?=
LINKS ?=
HOSTS ?=
RETRY ?=

PYTEST := $(BIN)/python -m pytest --dist=loadfile --no-loadscope-reorder --durations=20
FAST_TESTS := tests/unit tests/test_layers.py tests/cluster/test_readme.py tests/cluster/test_app.py
FAILOVER_TEST := tests/cluster/test_three_nodes.py::test_the_leader_dies_and_what_was_accepted_is_done
SLOW_TESTS := $(addprefix --ignore=,$(FAST_TESTS)) --deselect=$(FAILOVER_TEST)

# The tests start hundreds of processes. Without cached bytecode, each process would compile all of tq.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help install demo cluster cluster-up cluster-down test test-slow test-all check format pages docs bench bench-peers torture sim soak mutants powerloss containers celery-guide release clean

help:  ## what can be made
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

install: $(INSTALLED)  ## the environment in .venv, with tq and its tools

$(INSTALLED): pyproject.toml
	@$(PYTHON) -c 'import sys; v = sys.version_info; v >= (3, 11) or sys.exit("tq needs Python 3.11 or newer, this is %d.%d: make PYTHON=python3.12 ..." % v[:2])'
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[dev]'
	@touch $@

demo: $(INSTALLED)  ## index the standard library while a worker and the leader of three brokers are killed
	$(BIN)/python -m cluster.demo

cluster: $(INSTALLED)  ## three nodes with their logs, until Ctrl-C; data below data/ [LINKS=1: they can be cut off]
	@$(BIN)/python -m cluster.up $(if $(LINKS),--links)

cluster-up: $(INSTALLED)  ## the same in the background; returns when a leader is elected
	@$(BIN)/python -m cluster.up --background $(if $(LINKS),--links)

cluster-down: $(INSTALLED)  ## stop the three nodes
	@$(BIN)/python -m cluster.up --down

test: $(INSTALLED)  ## run the unit tests, and smoke tests with real brokers and workers
	$(PYTEST) --numprocesses=2 $(FAST_TESTS) $(FAILOVER_TEST)

# A machine that stalls can fail a test of real processes. RETRY=1 runs the failed tests once more, but only after a
# complete run (exit status 1). Both runs are printed.
test-slow: $(INSTALLED)  ## run all other tests: simulations, models, upgrades and real processes [RETRY=1]
	$(PYTEST) --numprocesses=3 $(SLOW_TESTS) --cache-clear \
		$(if $(RETRY),|| { test $$? = 1 && $(PYTEST) $(SLOW_TESTS) --last-failed --last-failed-no-failures=none; })

test-all: test test-slow  ## run every test

check: $(INSTALLED)  ## types, lint, format
	$(BIN)/python -m mypy
	$(BIN)/python -m ruff check .
	$(BIN)/python -m ruff format --check .

format: $(INSTALLED)  ## format the code and mend what the linter can
	$(BIN)/python -m ruff check --fix .
	$(BIN)/python -m ruff format .

pages: $(INSTALLED)  ## write anew what is made from the code: references in docs/, tq.proto
	$(BIN)/python -m tq.cli.reference docs/cli.md docs/configuration.md
	$(BIN)/python -m tests.unit.protocol.vectors
	$(BIN)/python -m tests.unit.web.protoset

docs: $(DOCS)/.installed  ## build the documentation site in build/docs/site; fails on broken links
	$(DOCS)/bin/python docs/site/build.py
	@echo "To read it, run: $(PYTHON) -m http.server --bind 127.0.0.1 --directory build/docs/site"

$(DOCS)/.installed: docs/site/requirements.txt
	@test -x $(DOCS)/bin/python || $(PYTHON) -m venv $(DOCS)
	$(DOCS)/bin/python -m pip install --quiet --disable-pip-version-check --requirement $<
	@touch $@

bench: $(INSTALLED)  ## measure, and write docs/performance.md [NODES=3]
	$(BIN)/tq bench --nodes $(NODES) --output docs/performance.md

bench-peers:  ## measure tq beside others, and write docs/performance.md [PART=tasks or steps]; needs redis-server, rabbitmq-server, PostgreSQL, npm
	@$(MAKE) --no-print-directory install VENV=$(PEERS) PYTHON="$$($(PYTHON) tests/peers/python.py)"
	$(PEERS)/bin/python -m pip install --quiet --disable-pip-version-check --requirement tests/peers/requirements.txt
	npm install --silent --ignore-scripts --prefix $(PEERS)/npm @restatedev/restate-server-linux-x64
	$(PEERS)/bin/python -m tests.peers $(PART) --output docs/performance.md

torture: $(INSTALLED)  ## kill, stop and cut off real brokers and workers for MINUTES=10, and judge what they did [NODES=3] [HOSTS=1] [SEED=n]
	$(BIN)/python -m tests.torture --nodes $(NODES) --minutes $(MINUTES) $(if $(SEED),--seed $(SEED)) \
		$(if $(HOSTS),--hosts)

sim: $(INSTALLED)  ## simulated stories for MINUTES=10, new seeds [SEED=first] [RUNS=seeds, instead of minutes] [KIND=cluster]
	$(BIN)/python -m tests.sim --minutes $(MINUTES) $(if $(SEED),--seed $(SEED)) $(if $(RUNS),--runs $(RUNS)) \
		$(addprefix --kind ,$(KIND))

soak: $(INSTALLED)  ## a steady load for MINUTES=10, and what creeps up meanwhile [NODES=3] [RATE=tasks a second]
	$(BIN)/python -m tests.soak --nodes $(NODES) --minutes $(MINUTES) $(if $(RATE),--rate $(RATE))

mutants: $(INSTALLED)  ## plant bugs in a copy of the code for MINUTES=10, and show what catches each
	$(BIN)/python -m tests.mutants --minutes $(MINUTES)

powerloss: $(INSTALLED)  ## rebuild the disk as of each sync of a real store, and start from each
	$(BIN)/python -m tests.powerloss

containers: $(INSTALLED)  ## build the image, run what deploy/ has in containers, and kill some; as root [BASE=an image with Python]
	TQ_CONTAINERS=1 $(if $(BASE),TQ_BASE=$(BASE)) $(BIN)/python -m pytest -v tests/deploy/test_composition.py tests/deploy/test_one_machine.py tests/deploy/test_three_machines.py

celery-guide: $(INSTALLED)  ## what Celery's user guide promises, on tq and on Redis side by side; needs redis-server
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --requirement tests/celery_guide/requirements.txt
	TQ_CELERY_GUIDE=1 $(BIN)/python -m pytest tests/celery_guide

release: $(INSTALLED)  ## build what others install into dist/, and try it with each Python that is there
	$(BIN)/python -m tests.release

clean:  ## remove the environment and what tools left behind
	rm -rf $(VENV) build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
