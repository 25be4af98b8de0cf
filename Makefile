# Needs make, a POSIX shell and a Python of 3.11 or newer with venv; everything else goes into $(VENV).

VENV ?= .venv
# The interpreter that $(VENV) is made with; empty: tools/make_env.sh looks for one.
PYTHON ?=
# More arguments for the program behind demo, test and bench:  make test ARGS="-k election -x"
ARGS ?=

# The commit that bench-compare compares with.
BASE ?=

STAMP := $(VENV)/.installed
RUNS := $(VENV)/.runs
PLOTS := $(VENV)/.plots-installed
VENV_PY := $(VENV)/bin/python
VENV_PY_ABS := $(if $(filter /%,$(VENV)),$(VENV_PY),$(CURDIR)/$(VENV_PY))

# Tests start interpreters by the hundred: with this set, each compiles anew all that it imports.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help demo test test-fast test-tcp check lint types layers proto-check wheel-check wheel wheel-fast wheel-fast-check simulate-some simulate night mutants planted workloads interop format proto docs bench bench-peers bench-all bench-compare env clean
.SUFFIXES:

help:
	@echo 'make demo         run three servers, stop the leader, and watch the others go on'
	@echo 'make test         run all tests           (ARGS="-k election -x" goes to pytest)'
	@echo 'make test-fast    run the unit tests and a few simulated seeds (about a minute)'
	@echo 'make test-tcp     the tests of whole clusters once more, over TCP (two minutes)'
	@echo 'make check        everything else that must hold: the six checks below'
	@echo '  make lint         formatting and lint'
	@echo '  make types        mypy --strict'
	@echo '  make layers       who may import whom'
	@echo '  make proto-check  the generated code is what protos/ gives'
	@echo '  make wheel-check  the built package works without this folder'
	@echo '  make simulate-some   a few seeds of the simulator, half a minute'
	@echo 'make simulate     300 seeds of the simulator, or as many as fit into 8 minutes'
	@echo 'make night        seeds until stopped; goes on where it stopped: simulation-results/'
	@echo 'make mutants      plant bugs in copies of the library: does the simulator find them? (two hours)'
	@echo 'make planted      the same for the store, recovery, wake-ups and rules, and the tests of those (half an hour)'
	@echo 'make workloads    locks, sets, queues, watches while servers and programs are killed and frozen (ARGS="--seconds 600 locks")'
	@echo 'make interop      clusters of Python and Go servers, at length; needs Go (eight minutes)'
	@echo 'make wheel        the package, for every platform: dist/'
	@echo 'make wheel-fast   the same with a compiled core, for this platform and Python; needs a C compiler, takes minutes'
	@echo 'make wheel-fast-check   does a compiled core do what the source does?  Fast tests and a few seeds'
	@echo 'make format       format the code, and fix what lint can fix'
	@echo 'make proto        generate the protobuf code again'
	@echo 'make docs         regenerate docs/reference/ and build the searchable site in site/'
	@echo 'make bench        measure this library, 2 minutes     (ARGS goes to the benchmarks)'
	@echo 'make bench-peers  measure it beside others, up to 40 minutes; wants Go for hashicorp/raft'
	@echo 'make bench-all    measure everything, hours; goes on where it stopped'
	@echo 'make bench-compare BASE=<commit>   is this checkout faster or slower than that one?'
	@echo 'make env          only make $(VENV), which every other target does by itself'
	@echo 'make clean        remove what builds and tests left behind; $(VENV) stays'
	@echo
	@echo 'PYTHON=python3.13 chooses the interpreter when $(VENV) is made;'
	@echo 'VENV=.venv-3.13 puts the environment elsewhere, next to one that is there.'

# Safe with -j and with several makes at once: the script takes a lock.
$(STAMP): setup.cfg pyproject.toml tools/make_env.sh tools/make_env.py
	@echo 'setup: looking for a Python of 3.11 or newer'
	@sh tools/make_env.sh "$(VENV)" "$(PYTHON)"

# What pyraft and its servers need to run, without the tools: seconds instead of a minute.
$(RUNS): setup.cfg pyproject.toml tools/make_env.sh tools/make_env.py
	@echo 'setup: looking for a Python of 3.11 or newer'
	@sh tools/make_env.sh "$(VENV)" "$(PYTHON)" demo

env: $(STAMP)

demo: $(RUNS)
	@PYTHONPATH="$(CURDIR)" $(VENV_PY) examples/failover_demo/main.py $(ARGS)

# Three tests at once for two processors: many wait for other processes.
WORKERS = $$(($$(getconf _NPROCESSORS_ONLN) * 3 / 2))

test: $(STAMP)
	$(VENV_PY) -m pytest -n $(WORKERS) --dist worksteal $(ARGS)

# Unit tests and a few simulated seeds, without real clusters. Takes about a minute on two cores.
FAST_TESTS = tests/unit tests/paper tests/hashicorp tests/project tests/sim/smoke tests/released/test_signatures.py

test-fast: $(STAMP)
	$(VENV_PY) -m pytest -n $(WORKERS) --dist worksteal -q -m 'not slow' $(FAST_TESTS) $(ARGS)

# What clusters of several servers do, with TCP between them instead of memory.
test-tcp: $(STAMP)
	CLUSTERS_OVER=tcp $(VENV_PY) -m pytest -n auto --dist worksteal -q tests/integration $(ARGS)

check: lint types layers proto-check wheel-check simulate-some

lint: $(STAMP)
	$(VENV_PY) -m ruff format --check
	$(VENV_PY) -m ruff check

types: $(STAMP)
	$(VENV_PY) -m mypy

layers: $(STAMP)
	$(VENV_PY) -m pytest -q tests/project/test_import_layers.py

proto-check: $(STAMP)
	PYTHON="$(VENV_PY_ABS)" protos/generate.sh --check

wheel-check: $(STAMP)
	$(VENV_PY) tools/check_wheel.py

wheel: $(STAMP)
	$(VENV_PY) -m pip --disable-pip-version-check wheel -q --no-deps --no-build-isolation -w dist .

wheel-fast: $(STAMP)
	$(VENV_PY) tools/build_compiled.py

# The wheel of wheel-fast, if ARGS names it.
wheel-fast-check: $(STAMP)
	$(VENV_PY) tools/check_compiled.py $(ARGS)

# Other seeds than those of simulate.
simulate-some: $(STAMP)
	$(VENV_PY) -m pyraft.testing run --seeds 1000:1100 --seconds 10 --budget 30 --at-least 8 $(ARGS)

simulate: $(STAMP)
	$(VENV_PY) -m pyraft.testing run --seeds 0:300 --seconds 30 --budget 480 --at-least 150 \
	    --check-determinism 10 --keep simulation-results/failed $(ARGS)

night: $(STAMP)
	$(VENV_PY) -m pyraft.testing run --seeds 100000: --forever --seconds 60 --check-determinism 50 \
	    --keep simulation-results/failed --resume simulation-results/night.json $(ARGS)

mutants: $(STAMP)
	$(VENV_PY) -m tests.mutation.simulated $(ARGS)

# Bugs in what no simulator runs, found by the tests of single parts; half an hour.
planted: $(STAMP)
	$(VENV_PY) -m tests.mutation.planted $(ARGS)

# What make test runs for a few seconds.
workloads: $(STAMP)
	$(VENV_PY) -m tests.e2e.workloads $(ARGS)

# What make test runs of it, and more; fails where there is no Go instead of skipping.
interop: $(STAMP)
	INTEROP_AT_LENGTH=1 $(VENV_PY) -m pytest tests/e2e/interop $(ARGS)

format: $(STAMP)
	$(VENV_PY) -m ruff format
	$(VENV_PY) -m ruff check --fix

proto: $(STAMP)
	PYTHON="$(VENV_PY_ABS)" protos/generate.sh

# Browsers do not let a page opened from a file load the search index, hence the HTTP server.
docs: $(STAMP)
	PYTHONPATH="$(CURDIR)" $(VENV_PY) tools/generate_reference.py
	$(VENV_PY) -m mkdocs build --strict $(ARGS)
	@echo 'To read and search it: $(VENV_PY) -m http.server --bind 127.0.0.1 --directory site'

bench: $(STAMP)
	$(VENV_PY) -m benchmarks $(ARGS)

# For the pictures; nothing else needs it.
$(PLOTS): $(STAMP) setup.cfg
	$(VENV_PY) -m pip install --quiet -e '.[bench]'
	@touch $@

bench-peers: $(PLOTS)
	$(VENV_PY) -m benchmarks peers $(ARGS)

bench-all: $(PLOTS)
	$(VENV_PY) -m benchmarks all $(ARGS)

bench-compare: $(STAMP)
	$(VENV_PY) -m benchmarks compare "$(BASE)" $(ARGS)

clean:
	rm -rf build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name '.venv*' -prune -o -name .git -prune -o -type d -name __pycache__ -prune -exec rm -rf {} +
