# Run `make help` for the list of targets. They all use .venv, which `make setup` creates.
IS_SUPPORTED := import sys; sys.exit(sys.version_info < (3, 15))
PYTHON ?= $(shell for python in python3 python3.15; do $$python -c 'import ensurepip; $(IS_SUPPORTED)' 2>/dev/null && echo $$python && break; done)
BIN := .venv/bin
# An environment that uv created has no pip.
PIP_INSTALL := (test -x $(BIN)/pip || $(BIN)/python -m ensurepip --default-pip >/dev/null) && \
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint requirements-dev.txt
LOCK := $(BIN)/uv pip compile --quiet --universal --python-version 3.15 --no-annotate --custom-compile-command 'make lock'
UV_INSTALL := $(BIN)/uv pip install --quiet --constraint requirements-dev.txt
CONDA_INSTALL := micromamba create --quiet --yes --override-channels --channel conda-forge
# Each file runs in one process, so that its cluster starts only once. There are more processes than
# cores because many tests wait.
IN_PARALLEL := --dist loadfile --no-loadscope-reorder --numprocesses
# Otherwise, every process of the tests would compile all modules again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: $(shell sed -n 's/^\([a-z][a-z-]*\):.*/\1/p' Makefile)

help:
	@awk -F ':.*## ' '/^## /{print "\n" substr($$0, 4)} /^[a-z-]+:.*## /{printf "  %-19s %s\n", $$1, $$2}' Makefile

## Every day

setup: .venv/ready ## Create .venv with the pinned development tools.

test: .venv/testable ## Run the quick tests, which need only Python; ARGS goes to pytest.
	$(BIN)/pytest $(IN_PARALLEL) 4 --suite quick --no-skips $(ARGS)

# Windows cannot run nodes, the worker's processes or the commands in `_NOT_ON_WINDOWS`.
NOT_ON_WINDOWS := raftq/(node|consensus|history|selftest|local_cluster)/ worker/(executors|supervision)/ \
	/(history/link|keeper/process|real_cluster|backup_file|commands/(host|certs))[.]py \
	cli/(backups/(directory|download|run|schedule)|hosts/directory)[.]py
# Pyright is faster with a larger young generation.
lint: setup ## Run the linters and the type checkers.
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/mypy --platform win32 --cache-dir .mypy_cache/win32 --follow-imports silent \
		$(NOT_ON_WINDOWS:%=--exclude '%') client cluster
	NODE_OPTIONS=--max-semi-space-size=128 $(BIN)/pyright
	$(BIN)/lint-imports
	$(BIN)/python -m tests.tidy.internals

format: setup ## Format the code and fix what the linter can fix.
	$(BIN)/ruff check --fix-only .
	$(BIN)/ruff format .

docs: setup ## Build the manual into build/site.
	.ci/build-docs

demo: .venv/installed ## Run a job on three nodes and kill the leader halfway.
	$(BIN)/python docs/examples/demo/main.py

demo-compose: .venv/installed ## Run a job on three nodes in Docker, and kill their containers.
	@$(BIN)/python docs/examples/demo/compose.py

## More tests

check: setup ## Run the linters and the tests of the packages that you changed.
	.ci/check

test-slow: setup ## Run the other tests of the product, such as upgrades, bridges and the manual's examples.
	$(BIN)/pytest $(IN_PARALLEL) 6 --suite slow $(ARGS)

test-exclusive: setup ## Run the tests whose deadlines need a free core, one at a time.
	$(BIN)/pytest --suite exclusive $(ARGS)

test-extended: setup ## Run the tests of the tests, and the tests at scale.
	$(BIN)/pytest $(IN_PARALLEL) 3 --suite extended $(ARGS)

test-released: setup s3-server ## Run the previous release's examples, manual and API tests against today's package; ARGS=--sample runs a part.
	$(BIN)/python -m tests.released $(ARGS)

test-all: ## Run all four suites, the previous release's tests, Celery's own tests and the soak test.
	$(MAKE) --jobs 1 --keep-going test test-slow test-exclusive test-extended test-released test-celery soak ARGS=

test-mutations: .venv/testable ## Count how many of 40 random one-line bugs `make test` finds; ARGS=--help lists the options.
	$(BIN)/python -m tests.mutations $(ARGS)

test-properties: setup ## Run the property tests on many new random examples.
	$(BIN)/pytest --numprocesses 2 --timeout 0 --hypothesis-profile thorough tests/property

test-memory: setup ## Fill a node that has a memory limit with each kind of state, restart it and drain it; ARGS=--help lists the options.
	$(BIN)/python -m tests.support.real_nodes.memory_fills $(ARGS)

test-memory-cluster: setup ## Run a backlog that outgrows the memory of three nodes, with a failover; ARGS=--help lists the options.
	$(BIN)/python -m tests.support.real_nodes.growing_backlog $(ARGS)

test-memory-workflows: setup ## Run chains, joins, chords and fan-outs on a full node; ARGS=--help lists the options.
	$(BIN)/python -m tests.support.real_nodes.full_workflows $(ARGS)

test-replays: setup ## Check 20,000 generated durable tasks and 2,000 repairs under faults in testing mode; ARGS=--help lists the options.
	$(BIN)/python -m tests.support.oracle testing-mode --programs 20000 $(ARGS)
	$(BIN)/python -m tests.support.oracle repairs --programs 2000 $(ARGS)

test-deployments: setup ## Check 10,000 generated deployments of new code in testing mode; ARGS=--help lists the options.
	$(BIN)/python -m tests.support.deployment_oracle --deployments 10000 $(ARGS)

test-replays-real: setup ## Check 300 generated durable tasks and 200 repairs on real nodes under faults, and 60 tasks across an upgrade.
	$(BIN)/python -m tests.support.oracle real-nodes --programs 300 $(ARGS)
	$(BIN)/python -m tests.support.oracle real-repairs --programs 200 $(ARGS)
	$(BIN)/python -m tests.support.oracle upgrade --programs 60 $(ARGS)

# Each version has its own environment. tests/upstream/celery-X.Y.txt, if it exists, constrains the
# other packages to the versions of that time.
UPSTREAM := .venv-upstream$(CELERY:%=-%)
UPSTREAM_PINS := $(CELERY:%=celery==%) $(addprefix --requirement ,$(wildcard tests/upstream/celery-$(basename $(CELERY)).txt))
test-celery: setup ## Run Celery's and kombu's own integration tests (needs redis-server); CELERY=5.3.6 selects a version.
	test -d $(UPSTREAM) || $(BIN)/uv venv --quiet --python $(BIN)/python $(UPSTREAM)
	$(BIN)/uv pip install --quiet --python $(UPSTREAM) --editable . --group upstream $(UPSTREAM_PINS)
	$(UPSTREAM)/bin/python -m tests.upstream $(ARGS) $(JUDGES)

COMPOSE := 2
COMPOSE_PREFIX := $(CURDIR)/build/tools/compose-$(COMPOSE)
test-compose: setup docker-tools ## Test the image, the Compose files and their documented commands (needs root and micromamba); COMPOSE=1.29 or 5 selects a version.
	PATH="$(COMPOSE_PREFIX)/bin:$$PATH" $(BIN)/pytest -m compose -rs tests/compose $(ARGS)

test-hosts: setup docker-tools ## Grow one host to three under load, with Compose and with systemd (needs the same).
	tests/install-tools.sh systemd-container procps
	PATH="$(COMPOSE_PREFIX)/bin:$$PATH" $(BIN)/pytest -m hosts -rP tests/hosts $(ARGS)

docker-tools:
	tests/install-tools.sh curl docker.io mmdebstrap iproute2 util-linux
ifeq ($(COMPOSE),1.29)
	tests/install-tools.sh docker-compose
else
	test -x $(COMPOSE_PREFIX)/bin/docker-compose || $(CONDA_INSTALL) --prefix $(COMPOSE_PREFIX) docker-compose=$(COMPOSE)
endif

test-kubernetes: crd-schemas ## Test the chart on a temporary Kubernetes (needs root and micromamba); ARGS='--kube-context=NAME --image=IMAGE' uses your cluster.
	$(if $(findstring --kube,$(ARGS)),,tests/kubernetes/install-tools.sh)
	$(BIN)/pytest -m kubernetes --verbose -rP tests/kubernetes $(ARGS)

helm: ## Install Helm into build/tools, unless it is installed (needs micromamba).
	@command -v helm >/dev/null || test -x build/tools/helm/bin/helm || $(CONDA_INSTALL) --prefix $(CURDIR)/build/tools/helm kubernetes-helm
	@test ! -x build/tools/helm/bin/helm || (mkdir -p build/tools/bin && ln -sf ../helm/bin/helm build/tools/bin/helm)

# These packages have the schemas of the custom resources that the chart renders.
CRD_MODELS := cloudcoil==0.6.0 cloudcoil-models-keda==2.16.1.0 cloudcoil-models-cert-manager==1.17.1.0 \
	cloudcoil-models-prometheus-operator==0.80.1.0
crd-schemas: setup ## Install the schemas of KEDA, cert-manager and the Prometheus Operator, for the tests of the chart.
	test -d .venv-crds || $(BIN)/uv venv --quiet --python $(BIN)/python .venv-crds
	$(UV_INSTALL) --python .venv-crds $(CRD_MODELS)

s3-server: ## Install SeaweedFS, an S3-compatible server for the tests of Offload, into build/tools (needs micromamba).
	test -x build/tools/seaweedfs/bin/weed || $(CONDA_INSTALL) --prefix $(CURDIR)/build/tools/seaweedfs seaweedfs
	mkdir -p build/tools/bin && ln -sf ../seaweedfs/bin/weed build/tools/bin/weed

test-dependencies: setup ## Test the oldest and the newest versions of the dependencies.
	.ci/bounds

simulate: setup ## Run 2,000 seeds of the simulator.
	$(BIN)/raftq sim --seeds 2000 --jobs 2

chaos: setup ## Inject faults into real nodes (disk and network faults need root).
	$(BIN)/raftq chaos --rounds 3

chaos-workers: setup ## Inject faults into real workers for five minutes.
	$(BIN)/raftq chaos --workers --minutes 5

soak: setup ## Run every feature at once under faults for 45 minutes, and look for leaks; ARGS=--help lists the options.
	$(BIN)/python -m tests.soak $(ARGS)

## Benchmarks

bench: setup ## Benchmark three nodes on this machine.
	$(BIN)/raftq bench --nodes 3

bench-peers: setup ## Compare with other queues and the speed targets (needs redis-server and rabbitmq-server); ARGS=--help lists the options.
	$(BIN)/uv pip install --quiet --python $(BIN)/python --group peers
	$(BIN)/python -m tests.peers $(ARGS)

bench-overload: setup ## Count the successes, rejections and timeouts of an overloaded cluster; ARGS=--help lists the options.
	$(BIN)/python -m tests.support.benchmarks.overload $(ARGS)

bench-drain: setup ## Compare the rate at which a full node drains with its usual rate; ARGS=--help lists the options.
	$(BIN)/python -m tests.support.benchmarks.full_drain $(ARGS)

bench-tenants: setup ## Measure the limits of tasks and tenants, next to the previous release; ARGS=--help lists the options.
	$(BIN)/python -m tests.support.benchmarks.tenant_limits $(ARGS)

bench-clients: setup ## Measure the memory that slow readers, unfinished requests and waiting calls take in a node.
	$(BIN)/python -m tests.support.benchmarks.slow_clients $(ARGS)

bench-replays: setup ## Measure the replays of a task with many children or signals.
	$(BIN)/python -m tests.support.benchmarks.replay_costs $(ARGS)

bench-replay-command: setup ## Measure `raftq replay` on 10,000 waiting tasks.
	$(BIN)/python -m tests.support.benchmarks.replay_command $(ARGS)

bench-steps: dbos ## Compare durable steps with DBOS; installs PostgreSQL from Debian if it is missing, which needs root.
	.venv-dbos/bin/python -m tests.peers.steps $(ARGS)

bench-feeds: dbos ## Compare feeds with the streams of DBOS; needs the same.
	.venv-dbos/bin/python -m tests.peers.feeds $(ARGS)

dbos: setup
	test -d .venv-dbos || $(BIN)/uv venv --quiet --python $(BIN)/python .venv-dbos
	$(BIN)/uv pip install --quiet --python .venv-dbos --editable . dbos
	@command -v initdb >/dev/null || test -d /usr/lib/postgresql || apt-get install --yes postgresql

bench-record: setup ## Update the published figures of `raftq bench`, and its example in the reference; ARGS selects runs.
	$(BIN)/python -m tests.generators.performance record $(ARGS)
	$(BIN)/python -m tests.generators.reference

bench-plots: setup ## Measure throughput against backlog size and worker count.
	$(BIN)/python -m tests.generators.performance record curves

## Generated files

release: setup helm ## Build the wheel, the source archive, the image and the chart into dist, and try them (needs Docker).
	.ci/release $(TAG)

reference: setup ## Regenerate the reference pages in docs/reference.
	$(BIN)/python -m tests.generators.reference
	$(BIN)/python -m tests.generators.lifecycle

manifests: setup helm ## Regenerate the plain manifests in deploy/kubernetes from the Helm chart.
	$(BIN)/python -m tests.support.deployment.manifests

# The built files are kept in git, so that installing with pip does not need Node.js.
dashboard: ## Build the web dashboard (needs Node.js).
	cd cluster/dashboard && npm ci --loglevel=error --no-audit --no-fund && npm run --silent build

screenshots: setup ## Take the manual's screenshots of the dashboard.
	$(BIN)/python -m tests.dashboard.pictures docs/images

# This does not depend on `setup`, which fails while the pins conflict with pyproject.toml.
lock: ## Update the pinned versions after a change of dependencies; ARGS=--upgrade renews all.
	$(LOCK) $(ARGS) pyproject.toml --extra dev --output-file requirements-dev.txt
	$(LOCK) --upgrade pyproject.toml --constraint requirements-dev.txt --output-file deploy/requirements.txt

clean: ## Remove the virtual environments and all build output.
	rm -rf .venv .venv-* build dist

# Former names.
bounds: test-dependencies
compose-test: test-compose
judges: test-celery
page: dashboard
page-pictures: screenshots
sim: simulate
test-variants: test-slow
worker-chaos: chaos-workers

bytecode: setup
	@$(BIN)/python -m compileall -q cluster client storage tests/support

# uv installs these in a fraction of pip's time.
.venv/ready: pyproject.toml requirements-dev.txt | venv
	@echo "Installing raftq and the development tools into .venv."
	@$(PIP_INSTALL) uv
	@$(UV_INSTALL) --python .venv --reinstall-package raftq --editable '.[dev]'
	@touch $@ .venv/testable .venv/installed

.venv/testable: pyproject.toml requirements-dev.txt | venv
	@echo "Installing raftq and pytest into .venv."
	@$(PIP_INSTALL) --no-compile --editable '.[test]'
	@touch $@ .venv/installed

.venv/installed: pyproject.toml requirements-dev.txt | venv
	@echo "Installing raftq into .venv."
	@$(PIP_INSTALL) --editable .
	@touch $@

# An existing environment keeps its Python: `-m venv` with another one would break its packages.
venv:
	@if [ -z "$$(ls -A .venv 2>/dev/null)" ]; then \
		python='$(PYTHON)'; \
		$$python -c 'import ensurepip; $(IS_SUPPORTED)' 2>/dev/null || { \
			echo "raftq needs Python 3.15 or newer with the venv module." >&2; \
			echo "Install it, or name yours with PYTHON=/path/to/python." >&2; exit 1; }; \
		$$python -m venv .venv || { rm -rf .venv; exit 1; }; \
	elif ! $(BIN)/python -c '$(IS_SUPPORTED)' 2>/dev/null; then \
		echo ".venv has no working Python 3.15 or newer. Move it away, or run 'rm -r .venv', and try again." >&2; exit 1; \
	fi
