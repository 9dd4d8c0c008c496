# Everything runs in .venv, which `make setup` makes; it is quick when nothing changed.
# The system's Python if it will do: one that was built by hand, as pyenv does, needs more CPU.
PYTHON ?= $(shell /usr/bin/python3 -c 'import ensurepip, tomllib' 2>/dev/null && echo /usr/bin/python3 || echo python3)
BIN := .venv/bin

.PHONY: setup test test-variants check lint page page-pictures bounds demo bench bench-peers judges bench-plots bench-record sim chaos worker-chaos compose-test clean

setup: .venv/ready

.venv/ready: pyproject.toml
	$(PYTHON) -c 'import sys; sys.exit(0 if sys.version_info >= (3, 11) else "raftq needs Python 3.11 or newer")'
	$(PYTHON) -m venv .venv
	$(BIN)/pip install --quiet --disable-pip-version-check --editable '.[dev]'
	touch $@

# Each file in one process, so that its cluster starts once; the simulator first; tests/unit,
# whose files are short, comes last. Tests start many processes: where PYTHONDONTWRITEBYTECODE is set,
# each would compile all modules anew. Five at a time, because many of them wait.
test: setup
	@$(BIN)/python -m compileall -q cluster client storage
	$(BIN)/pytest --numprocesses 5 --dist loadfile --no-loadscope-reorder

test-variants: setup
	@$(BIN)/python -m compileall -q cluster client storage
	$(BIN)/pytest --numprocesses 2 -m variant

check: setup
	.ci/check

lint: setup
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin
	$(BIN)/pyright
	$(BIN)/lint-imports

# The built files are kept in git, so that pip needs no Node.js.
page:
	cd cluster/page && npm install --silent --no-package-lock --legacy-peer-deps && npm run --silent build

page-pictures: setup
	$(BIN)/python -m tests.page.pictures docs/operating

# The lowest and the newest dependencies that pyproject.toml allows, on each Python that is here.
bounds: setup
	.ci/bounds

.venv/bin/raftq:
	$(PYTHON) -m venv .venv
	$(BIN)/pip install --quiet --disable-pip-version-check --editable .

demo: .venv/bin/raftq
	$(BIN)/python docs/examples/demo/main.py

# Servers come from the PATH: redis-server, rabbitmq-server, nats-server.
bench-peers: setup
	$(BIN)/uv pip install --quiet --python $(BIN)/python --group peers
	$(BIN)/python -m tests.peers

# The integration tests of kombu and Celery, in an environment of their own; needs redis-server.
judges: setup
	$(BIN)/uv venv --quiet --allow-existing .venv-judges
	$(BIN)/uv pip install --quiet --python .venv-judges --editable . --group judges
	.venv-judges/bin/python -m tests.judges $(JUDGES)

bench: setup
	$(BIN)/raftq bench --nodes 3

# What docs/internals/performance.md shows is measured, kept beside it, and written into it.
bench-plots: setup
	$(BIN)/python -m tests.tidy.performance record curves

bench-record: setup
	$(BIN)/python -m tests.tidy.performance record

sim: setup
	$(BIN)/raftq sim --seeds 2000 --jobs 2

# Namespaces and disks need root; without, what needs neither is run.
chaos: setup
	$(BIN)/raftq chaos --rounds 3

worker-chaos: setup
	$(BIN)/raftq chaos --workers --minutes 5

compose-test: setup
	tests/install-tools.sh
	$(BIN)/pytest -m compose -rs tests/compose

clean:
	rm -rf .venv build dist
