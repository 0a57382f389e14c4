# Developer commands. Run `make` without a target to list them.

# The system's Python comes first, because distributions optimize their builds: Debian's runs 1.5 times as fast as
# pyenv's. An interpreter qualifies if it is new enough and can create a virtual environment.
CANDIDATES := /usr/bin/python3 python3.11 python3.12 python3.13 python3
USABLE := import sys, ensurepip; sys.exit(sys.version_info < (3, 11))
ifndef PYTHON
PYTHON := $(or $(shell for name in $(CANDIDATES); do $$name -c '$(USABLE)' 2>/dev/null && echo $$name && break; done),python3)
endif
PYTHONS ?= python3.12 python3.13
VENV := .venv
LOCK := requirements/locked.txt
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed
NODES ?= 3
PORT ?= 7379
DATA ?= ./data
WORKERS ?= 2
SCALE ?= 1

.DEFAULT_GOAL := help
.SUFFIXES:
.NOTPARALLEL:
# Without bytecode caches, every test worker and subprocess compiles its imports again.
unexport PYTHONDONTWRITEBYTECODE
.PHONY: help run test test-docker check lint types unit docs bench soak frameworks fuzz lock newest lowest pythons clean all-tests static-and-docker collect setup system-packages docker-dependencies

help: ## list these targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## /{printf "  make %-11s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

run: $(INSTALLED) ## start a local cluster (NODES=3, first client PORT=7379, DATA=./data); stop it with Ctrl-C
	@exec $(BIN)/raftkv dev --nodes $(NODES) --port $(PORT) --data $(DATA)

test: setup static-and-docker all-tests ## install dependencies, then run lint, type checks, the docs build and all tests on WORKERS=2 cores

# The Docker tests mostly wait, so the static checks run beside them.
static-and-docker:
	@$(MAKE) --no-print-directory lint types docs collect & static=$$!; \
	$(MAKE) --no-print-directory test-docker; docker=$$?; wait $$static && exit $$docker

# Compiles the test modules once, instead of once in each worker.
collect: $(INSTALLED)
	@$(BIN)/python -m pytest --collect-only >$(VENV)/collected.txt || { cat $(VENV)/collected.txt; exit 1; }

test-docker: $(INSTALLED) docker-dependencies ## test the image and docker/compose.yaml if Docker is available; BASE=IMAGE sets the base image
	@if ! docker version >/dev/null 2>&1; then \
	  echo 'NO DOCKER ENGINE ANSWERS: the image and docker/compose.yaml are NOT TESTED' >&2; \
	else \
	  BASE="$(or $(BASE),raftkv-base:12)" $(BIN)/python -m pytest tests/docker/compose.py; \
	fi

check: $(INSTALLED) lint types unit ## run lint, type checks and unit tests

docs: $(INSTALLED) ## build the manual into build/site; a broken link or anchor fails the build
	@$(BIN)/mkdocs build --strict --site-dir build/site

bench: $(INSTALLED) ## benchmark raftkv, etcd and Redis, one at a time; ARGS="--quick" for a short run
	@$(BIN)/python -m benchmarks.compare $(ARGS)

soak: setup ## run the long tests (SCALE=1 multiplies their seeds), then the regular suite with the fast path in Python
	@SOAK_SCALE=$(SCALE) $(BIN)/python -m pytest -m soak $(SPREAD)
	@RAFTKV_FAST_PATH=python $(BIN)/python -m pytest $(SPREAD) --timeout 600

frameworks: setup ## test task queues, caches and clients in seven languages across a leader crash; ARGS="-k celery" selects some
	@$(BIN)/python -m pytest -m soak tests/integration/frameworks $(ARGS)

fuzz: $(INSTALLED) ## fuzz the file decoders with EXAMPLES=20000 random inputs per test
	@RAFTKV_FUZZ_EXAMPLES=$(or $(EXAMPLES),20000) $(BIN)/python -m pytest tests/unit/persistence/test_decoders_fuzz.py

# uv gets its own virtual environment, so that locking works even when pyproject.toml and the lock file conflict.
COMPILE = build/uv/bin/uv pip compile --quiet --universal --python-version 3.11 --fork-strategy fewest \
  --custom-compile-command 'make lock' $(UPGRADE)
UPGRADE ?= --upgrade

lock: ## upgrade the lock files in requirements/; with UPGRADE= apply only the changes in pyproject.toml
	@$(PYTHON) -m venv build/uv
	@build/uv/bin/python -m pip install --quiet --disable-pip-version-check --upgrade uv
	@$(COMPILE) --all-extras pyproject.toml --output-file requirements/locked.txt
	@$(COMPILE) --all-extras pyproject.toml --output-file requirements/lowest.txt --resolution lowest-direct
	@set -e; for wanted in requirements/frameworks/*.in; do $(COMPILE) $$wanted --output-file $${wanted%.in}.txt; done

newest: ## run `make test` with the newest dependency versions, ignoring the lock file
	@rm -rf build/newest
	@$(MAKE) --no-print-directory test VENV=build/newest LOCK=

lowest: ## run all tests with the lowest dependency versions that pyproject.toml allows
	@$(MAKE) --no-print-directory setup all-tests VENV=build/lowest LOCK=requirements/lowest.txt

# A pyenv shim such as python3.12 works only if its version is selected, so select every installed version.
pythons: ## run the unit tests on PYTHONS="python3.12 python3.13"
	@export PYENV_VERSION="$$(pyenv versions --bare 2>/dev/null | paste -sd: -)"; set -e; for python in $(PYTHONS); do \
	  $(MAKE) --no-print-directory unit PYTHON="$$python" VENV="build/$${python##*/}"; \
	done

clean: ## remove build output, virtual environments and benchmark results; keep DATA
	rm -rf $(VENV) build *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis benchmarks/.build benchmarks/out
	find raftkv -name '*.so' -delete
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

lint: $(INSTALLED)
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .

types: $(INSTALLED)
	@$(BIN)/mypy

unit: $(INSTALLED)
	@$(BIN)/python -m pytest tests/unit

# Cluster tests spend much time waiting, so one extra worker runs simulations meanwhile (tests/conftest.py).
SPREAD = --numprocesses $$(($(WORKERS) + 1)) --patient

all-tests: $(INSTALLED)
	@$(BIN)/python -m pytest $(SPREAD) --timeout 600

# The two installations each use one core and wait for downloads, so they run side by side.
setup: system-packages ## install everything that the tests need
	@$(MAKE) --no-print-directory docker-dependencies & docker=$$!; \
	$(MAKE) --silent --no-print-directory $(INSTALLED) && tests/setup/helm.sh; python=$$?; wait $$docker && exit $$python

# Unless BASE names a base image, this target builds one, which requires root.
docker-dependencies:
	@BASE="$(BASE)" tests/setup/docker.sh

# An installation made without a compiler lacks the C extension, so reinstall once a compiler is available.
system-packages:
	@command -v gcc >/dev/null || rm -f $(INSTALLED)
	@PYTHON=$(PYTHON) tests/setup/system-packages.sh

# Install the build tools first and disable build isolation, which would ignore their locked versions.
# Precompile the bytecode, or every start would recompile everything when PYTHONDONTWRITEBYTECODE is set.
# The stamp file lets later runs skip the installation until a prerequisite changes.
INSTALL = $(BIN)/python -m pip install -qq --disable-pip-version-check --upgrade $(LOCK:%=--constraint %)
$(INSTALLED): pyproject.toml $(LOCK) $(wildcard raftkv/fast/*.[ch])
	@$(PYTHON) -c 'import sys; sys.version_info >= (3, 11) or sys.exit("raftkv needs Python 3.11 or newer: PYTHON=...")'
	@echo "installing into $(VENV)"
	@$(PYTHON) -m venv $(VENV)
	@$(INSTALL) pip setuptools
	@$(INSTALL) --no-build-isolation --editable '.[dev]'
	@$(BIN)/python -m compileall -q raftkv persistence chaos
	@touch $@
