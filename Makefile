# Everything a developer types. `make` alone lists it.

PYTHON ?= $(shell for name in python3.11 python3.12 python3.13 python3; do $$name -c '' 2>/dev/null && echo $$name && break; done)
PYTHONS ?= python3.12 python3.13
VENV := .venv
LOCK := requirements/locked.txt
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed
NODES ?= 3
PORT ?= 7379
DATA ?= ./data
WORKERS ?= 2

.DEFAULT_GOAL := help
.SUFFIXES:
.NOTPARALLEL:
.PHONY: help run test test-docker check lint types unit docs bench soak frameworks fuzz lock newest lowest pythons clean all-tests setup system-packages

help: ## list these targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## /{printf "  make %-11s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

run: $(INSTALLED) ## a cluster of NODES=3 on this machine, clients at PORT=7379, files in DATA=./data; Ctrl-C stops it
	@exec $(BIN)/raftkv dev --nodes $(NODES) --port $(PORT) --data $(DATA)

test: setup lint types test-docker all-tests ## set-up, lint, types and every test, on WORKERS=2 cores

# The base image is made here, as root, unless BASE names one.
test-docker: $(INSTALLED) ## the image and docker/compose.yaml, where a Docker engine answers; BASE=IMAGE to build on
	@if ! docker version >/dev/null 2>&1; then \
	  echo 'NO DOCKER ENGINE ANSWERS: the image and docker/compose.yaml are NOT TESTED' >&2; \
	else \
	  { [ -n "$(BASE)" ] || docker/base-image.sh; } && \
	  BASE="$(or $(BASE),raftkv-base:12)" $(BIN)/python -m pytest tests/docker/compose.py; \
	fi

check: $(INSTALLED) lint types unit ## lint, types and unit tests; under a minute

docs: $(INSTALLED) ## build the manual into build/site; a broken link or anchor fails the build
	@$(BIN)/mkdocs build --strict --site-dir build/site

bench: $(INSTALLED) ## raftkv beside etcd and Redis, each started in turn; ARGS="--quick" for a short run
	@$(BIN)/python -m benchmarks.compare $(ARGS)

soak: setup ## the tests that run for minutes, and every test with the fast path in Python
	@$(BIN)/python -m pytest -m soak
	@RAFTKV_FAST_PATH=python $(BIN)/python -m pytest $(SPREAD)

frameworks: setup ## task queues, caches and clients in seven languages, with the leader killed; ARGS="-k celery" for some
	@$(BIN)/python -m pytest -m soak tests/integration/frameworks $(ARGS)

fuzz: $(INSTALLED) ## nonsense for every decoder of files: EXAMPLES=20000 random ones for each test
	@RAFTKV_FUZZ_EXAMPLES=$(or $(EXAMPLES),20000) $(BIN)/python -m pytest tests/unit/persistence/test_decoders_fuzz.py

# uv has an environment of its own: this must also work when pyproject.toml and the lock contradict each other.
COMPILE = build/uv/bin/uv pip compile --quiet --universal --python-version 3.11 --fork-strategy fewest \
  --custom-compile-command 'make lock' $(UPGRADE)
UPGRADE ?= --upgrade

lock: ## write the newest versions of everything into requirements/; with UPGRADE= only what pyproject.toml changes
	@$(PYTHON) -m venv build/uv
	@build/uv/bin/python -m pip install --quiet --disable-pip-version-check --upgrade uv
	@$(COMPILE) --all-extras pyproject.toml --output-file requirements/locked.txt
	@$(COMPILE) --all-extras pyproject.toml --output-file requirements/lowest.txt --resolution lowest-direct
	@set -e; for wanted in requirements/frameworks/*.in; do $(COMPILE) $$wanted --output-file $${wanted%.in}.txt; done

newest: ## `make test` with the newest version of everything, whatever is locked
	@rm -rf build/newest
	@$(MAKE) --no-print-directory test VENV=build/newest LOCK=

lowest: ## every test with the lowest versions that pyproject.toml allows
	@$(MAKE) --no-print-directory setup all-tests VENV=build/lowest LOCK=requirements/lowest.txt

# pyenv answers to python3.12 only where that version is selected: all that it has are.
pythons: ## the unit tests on PYTHONS="python3.12 python3.13"
	@export PYENV_VERSION="$$(pyenv versions --bare 2>/dev/null | paste -sd: -)"; set -e; for python in $(PYTHONS); do \
	  $(MAKE) --no-print-directory unit PYTHON="$$python" VENV="build/$${python##*/}"; \
	done

clean: ## remove what was built, installed and measured; DATA stays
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

# Clusters often wait for something: one worker more than there are cores simulates meanwhile (tests/conftest.py).
SPREAD = --numprocesses $$(($(WORKERS) + 1)) --patient

all-tests: $(INSTALLED)
	@$(BIN)/python -m pytest $(SPREAD)

setup: system-packages $(INSTALLED)
	@tests/setup/helm.sh

# What was installed without a compiler lacks its C parts, and is installed again once there is one.
system-packages:
	@command -v gcc >/dev/null || rm -f $(INSTALLED)
	@PYTHON=$(PYTHON) tests/setup/system-packages.sh

# The build tools come first and build in this environment: in an isolated one, pip would take the newest.
# Bytecode is written as for any installed package: with PYTHONDONTWRITEBYTECODE each start would compile it all.
# The stamp is newer than what it depends on when that is installed: the second run costs nothing.
INSTALL = $(BIN)/python -m pip install -qq --disable-pip-version-check --upgrade $(LOCK:%=--constraint %)
$(INSTALLED): pyproject.toml $(LOCK) $(wildcard raftkv/fast/*.[ch])
	@$(PYTHON) -c 'import sys; sys.version_info >= (3, 11) or sys.exit("raftkv needs Python 3.11 or newer: PYTHON=...")'
	@echo "installing into $(VENV)"
	@$(PYTHON) -m venv $(VENV)
	@$(INSTALL) pip setuptools
	@$(INSTALL) --no-build-isolation --editable '.[dev]'
	@$(BIN)/python -m compileall -q raftkv persistence chaos
	@touch $@
