# Developer commands. Run `make` without a target to list them.

# The newest optimized system Python comes first: Debian's build runs 1.5 times as fast as pyenv's. Distributions optimize
# theirs, and a build in /usr/local says whether it is. Any interpreter must be able to create a virtual environment.
SUPPORTED := python3.14 python3.13 python3.12 python3.11
SYSTEM := $(wildcard $(foreach name,$(SUPPORTED),/usr/bin/$(name) /usr/local/bin/$(name)))
USABLE := import sys, sysconfig, ensurepip; assert sys.version_info >= (3, 11)
OPTIMIZED := $(USABLE); assert sys.prefix == "/usr" or "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS")
first = $(shell for name in $(1); do $$name -c '$(2)' 2>/dev/null && echo $$name && break; done)
ifndef PYTHON
PYTHON := $(or $(call first,$(SYSTEM),$(OPTIMIZED)),$(call first,$(SUPPORTED),$(USABLE)),python3)
endif
PYTHONS ?= $(SUPPORTED)
VENV := .venv
LOCK := requirements/locked.txt
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed
TOOLS := $(VENV)/.tools
NODES ?= 3
PORT ?= 7379
DATA ?= ./data
WORKERS ?= 2
SCALE ?= 1
ARM_BIN := $(CURDIR)/build/arm/bin

.DEFAULT_GOAL := help
.SUFFIXES:
.NOTPARALLEL:
# Without bytecode caches, every test worker and subprocess compiles its imports again.
unexport PYTHONDONTWRITEBYTECODE
.PHONY: help run test test-extended test-docker test-kubernetes check lint types unit docs dist image bench soak sanitize frameworks fuzz \
  lock newest lowest pythons clean quick-tests extended-tests collect setup system-packages docker-dependencies downloads programs \
  test-all all-tests other-builds short-tests short-sanitize short-without-c short-image-python arm wheels \
  bytecode environment dependencies editable-wheel

help: ## list these targets
	@awk -F ':.*## ' '/^[a-z%-]+:.*## /{sub("%", "PART", $$1); printf "  make %-13s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

run: $(INSTALLED) ## start a local cluster (NODES=3, first client PORT=7379, DATA=./data, more ARGS); stop it with Ctrl-C
	@exec $(BIN)/raftkv dev --nodes $(NODES) --port $(PORT) --data $(DATA) --faults $(ARGS)

# Runs make with the targets $(1) beside make with the targets $(2), and fails if either fails.
beside = $(MAKE) --no-print-directory $(1) & first=$$!; $(MAKE) --no-print-directory $(2); second=$$?; \
  wait $$first && exit $$second

test: $(TOOLS) ## run lint, type checks and the quick tests on WORKERS=2 cores; needs no root
	@+$(call beside,lint types,quick-tests)

test-extended: setup ## install Debian packages (as root or with sudo), build the manual, and run the other tests
	@+$(call beside,docs collect,other-builds)
	@$(MAKE) --no-print-directory extended-tests

# The same work as the two targets above, but the type checks use the time in which the Docker tests wait, and the unit
# tests the time in which the cluster tests wait.
test-all: setup ## run test and test-extended, as CI does
	@+$(call beside,lint types docs collect,other-builds)
	@$(MAKE) --no-print-directory all-tests

# Each side takes its ports from its own half (tests/ports.py).
half = PYTEST_XDIST_WORKER=gw$(1) PYTEST_XDIST_WORKER_COUNT=2

other-builds:
	@+$(call beside,$(call half,0) test-docker,$(call half,1) short-sanitize short-image-python short-without-c)

# One pass from the socket to the disk: the protocol, connections, released logs, and real nodes that crash and catch up.
SHORT := tests/unit/protocol tests/unit/server/connections tests/compatibility \
  tests/integration/consensus/test_cluster_processes.py tests/integration/consensus/test_catch_up.py

short-tests: $(TOOLS)
	@$(BIN)/python -m pytest --timeout 600 -m 'quick and not soak' $(SHORT)

short-sanitize: $(TOOLS)
	@$(BIN)/python -m tests.sanitize --short

short-without-c:
	@RAFTKV_FAST_PATH=python $(MAKE) --no-print-directory short-tests SHORT="$(SHORT) tests/unit/rollback/test_nested.py"

# `make setup` installs this interpreter.
IMAGE_PYTHON := build/python/bin/python3

short-image-python:
	@if [ -z "$$CI" ] && [ ! -x $(IMAGE_PYTHON) ]; then echo "the image's Python is NOT TESTED" >&2; exit; fi; \
	$(MAKE) --no-print-directory short-tests PYTHON=$(IMAGE_PYTHON) VENV=build/image-python

# Importing only the files that have quick tests saves each worker half a minute. tests/conftest.py sets the marker.
QUICK = tests/unit tests/compatibility $$(grep -rl --include='test_*.py' mark.quick tests/integration tests/simulation)

quick-tests: $(TOOLS)
	@echo "collecting and running the quick tests"
	@$(BIN)/python -m pytest --numprocesses $(WORKERS) --timeout 600 -m 'quick and not soak' $(QUICK)

# Cluster tests wait for half of their time, so there are three workers for two cores. One more runs simulations in the
# time that is still left (tests/conftest.py).
SPREAD = --numprocesses $$(($(WORKERS) * 3 / 2 + 1)) --patient

extended-tests: $(TOOLS)
	@$(BIN)/python -m pytest $(SPREAD) --timeout 600 -m 'not quick and not soak'

all-tests: $(TOOLS)
	@$(BIN)/python -m pytest $(SPREAD) --timeout 600 -m 'not soak'

# Compiles the test modules once, instead of once in each worker.
collect: $(TOOLS)
	@$(BIN)/python -m pytest --collect-only >$(VENV)/collected.txt || { cat $(VENV)/collected.txt; exit 1; }

TEST_BASE = BASE="$(or $(BASE),raftkv-base:12)"

test-docker: $(TOOLS) docker-dependencies ## test the image and docker/compose.yaml if Docker is available; BASE=IMAGE sets the base image
	@if [ -z "$$CI" ] && ! docker version >/dev/null 2>&1; then \
	  echo 'NO DOCKER ENGINE ANSWERS: the image and docker/compose.yaml are NOT TESTED' >&2; \
	else \
	  $(TEST_BASE) $(BIN)/python -m pytest tests/docker/compose.py; \
	fi

test-kubernetes: $(TOOLS) ## test the chart and the operator in the kubectl context CONTEXT, which can run IMAGE and OLD_IMAGE (of release 0.1.7)
	$(if $(and $(filter command line,$(origin CONTEXT)),$(CONTEXT),$(IMAGE)),,$(error name a cluster for tests and an image: make test-kubernetes CONTEXT=kind-kind IMAGE=raftkv:TAG))
	@KUBERNETES_TEST_CONTEXT="$(CONTEXT)" KUBERNETES_TEST_IMAGE="$(IMAGE)" KUBERNETES_TEST_OLD_IMAGE="$(OLD_IMAGE)" \
	  $(BIN)/python -m pytest --timeout 1800 $(or $(ARGS),tests/kubernetes)

check: $(TOOLS) lint types unit ## run lint, type checks and unit tests

docs: $(TOOLS) ## build the manual into build/site; a broken link or anchor fails the build
	@$(BIN)/mkdocs build --strict --site-dir build/site

dist: $(TOOLS) $(if $(ARM),arm) ## build the last commit's source archive, manylinux wheel and client wheel into dist/; ARM=1 adds a cross-compiled aarch64 wheel
	@$(BIN)/python -m release.distributions dist $(if $(ARM),$(ARM_BIN)/python)

VERSION = $(shell $(PYTHON) -Bc 'import raftkv; print(raftkv.__version__)')

image: ## build the last commit's image, tagged raftkv:VERSION; BASE=IMAGE sets the base image, and PLATFORM=linux/arm64 the architecture
	@git archive HEAD | docker build --file docker/Dockerfile --build-arg BASE="$(BASE)" --tag raftkv:$(VERSION) $(PLATFORM:%=--platform %) \
	  $(foreach name,PIP_INDEX_URL PIP_EXTRA_INDEX_URL PIP_TRUSTED_HOST PIP_CERT,--build-arg "$(name)=$$$(name)") -

bench: $(TOOLS) ## benchmark raftkv, etcd and Redis, one at a time; ARGS="--quick" for a short run
	@$(BIN)/python -m benchmarks.compare $(ARGS)

# Each part of the soak takes under 30 minutes on two cores. A part that is a whole folder omits the other parts in it.
SOAK_simulator := tests/simulation/test_simulation.py
SOAK_shards := tests/simulation/test_shards.py tests/integration/shards
SOAK_transactions := tests/simulation/test_shard_transactions.py
SOAK_models := tests/simulation $(patsubst %,--ignore %,$(SOAK_simulator) $(SOAK_shards) $(SOAK_transactions))
SOAK_nemeses := $(patsubst %,tests/integration/chaos/test_chaos_%.py,nemeses upgrade features redis)
SOAK_chaos := tests/integration/chaos $(patsubst %,--ignore %,$(SOAK_nemeses))
SOAK_consensus := tests/integration/consensus tests/integration/persistence
SOAK_frameworks := tests/integration/frameworks
SOAK_memory := tests/integration/server/test_full_node.py tests/integration/server/test_full_eventual_node.py
SOAK_arm := tests/integration/platforms
SOAK_server := tests/integration $(patsubst %,--ignore %,$(SOAK_arm) $(SOAK_memory) $(SOAK_shards) tests/integration/chaos $(SOAK_consensus) $(SOAK_frameworks))
SOAK_unit := tests --ignore tests/simulation --ignore tests/integration
ARM_UNIT_SHARES := 1 2 3 4
SOAK_PARTS := sanitize unit simulator shards transactions models chaos nemeses consensus server memory frameworks python-unit python-processes \
  arm $(ARM_UNIT_SHARES:%=arm-unit-%)

soak: $(SOAK_PARTS:%=soak-%) ## run every part of the long tests; with -k, also those after a failed one

soak-%: setup ## run one part: sanitize, unit, simulator, shards, transactions, models, chaos, nemeses, consensus, server, memory, frameworks, python-unit, python-processes, arm, or arm-unit-1 to arm-unit-4; SCALE=1 multiplies the seeds
	$(if $(SOAK_$*),,$(error the soak has no part "$*", but these: $(SOAK_PARTS)))
	@$(TEST_BASE) SOAK_SCALE=$(SCALE) $(BIN)/python -m pytest --numprocesses $(WORKERS) --timeout 1800 -m soak $(SOAK_$*) $(ARGS)

soak-sanitize: sanitize ;

# The regular tests, with the fast path in Python.
soak-python-unit: setup
	@RAFTKV_FAST_PATH=python $(BIN)/python -m pytest --numprocesses $(WORKERS) --timeout 600 --ignore tests/integration

soak-python-processes: setup
	@RAFTKV_FAST_PATH=python $(BIN)/python -m pytest --numprocesses $(WORKERS) --timeout 600 tests/integration

# One test at a time, because an emulated node needs a core to keep up with its peers.
soak-arm: $(TOOLS) arm
	@ARM_PYTHON=$(ARM_BIN)/python SOAK_SCALE=$(SCALE) $(BIN)/python -m pytest -m soak $(SOAK_arm) $(ARGS)

# The unit tests under emulation. The parts take the files in turn.
$(ARM_UNIT_SHARES:%=soak-arm-unit-%): soak-arm-unit-%: arm
	@$(ARM_BIN)/python -m pytest --numprocesses $(WORKERS) --timeout 1200 -m 'not extended and not soak and not native' $(ARGS) \
	  $$(find tests/unit tests/compatibility -name 'test_*.py' | sort | awk 'NR % $(words $(ARM_UNIT_SHARES)) == $* - 1')

sanitize: $(TOOLS) ## test and fuzz the C extension under AddressSanitizer and UndefinedBehaviorSanitizer (SCALE=1)
	@SOAK_SCALE=$(SCALE) $(BIN)/python -m tests.sanitize

frameworks: setup ## test task queues, caches and clients in seven languages across a leader crash; ARGS="-k celery" selects some
	@$(BIN)/python -m pytest -m soak tests/integration/frameworks $(ARGS)

fuzz: $(TOOLS) ## fuzz the file decoders with EXAMPLES=20000 random inputs per test
	@RAFTKV_FUZZ_EXAMPLES=$(or $(EXAMPLES),20000) $(BIN)/python -m pytest tests/unit/persistence/test_decoders_fuzz.py

# uv gets its own virtual environment, so that locking works even when pyproject.toml and the lock file conflict.
UV := build/uv/bin/uv
COMPILE = $(UV) pip compile --quiet --universal --python-version 3.11 --fork-strategy fewest \
  --custom-compile-command 'make lock' $(UPGRADE)
UPGRADE ?= --upgrade

$(UV):
	@$(PYTHON) -m venv build/uv
	@build/uv/bin/python -m pip install --quiet --disable-pip-version-check uv

lock: $(UV) ## upgrade the lock files in requirements/; with UPGRADE= apply only the changes in pyproject.toml
	@$(COMPILE) --all-extras pyproject.toml --output-file requirements/locked.txt
	@$(COMPILE) --all-extras pyproject.toml --output-file requirements/lowest.txt --resolution lowest-direct
	@set -e; for wanted in requirements/frameworks/*.in; do $(COMPILE) $$wanted --output-file $${wanted%.in}.txt; done
	@$(MAKE) --no-print-directory wheels

# The two exceptions are pure Python.
WITHOUT_COMPILER = --only-binary :all: --no-binary pysyncobj --no-binary toxiproxy-python --constraint requirements/locked.txt
WHEEL_PLATFORMS := x86_64-manylinux_2_28 aarch64-manylinux_2_28 aarch64-apple-darwin

wheels: $(UV) ## check that every locked run-time dependency has a wheel for each supported platform and Python
	@for platform in $(WHEEL_PLATFORMS); do for version in $(SUPPORTED:python%=%); do \
	  MACOSX_DEPLOYMENT_TARGET=15.0 $(UV) pip install --quiet --dry-run --python build/uv --python-platform $$platform \
	    --python-version $$version $(WITHOUT_COMPILER) --requirement pyproject.toml --extra all || \
	    { echo "Python $$version on $$platform cannot install the dependencies without a compiler" >&2; exit 1; }; \
	done; done

newest: ## run all tests with the newest dependency versions, ignoring the lock file
	@rm -rf build/newest
	@$(MAKE) --no-print-directory test-all VENV=build/newest LOCK=

lowest: ## run all tests with the lowest dependency versions that pyproject.toml allows
	@$(MAKE) --no-print-directory setup all-tests VENV=build/lowest LOCK=requirements/lowest.txt

# A pyenv shim such as python3.12 works only if its version is selected, so select every installed version.
pythons: $(TOOLS) ## run the unit tests on PYTHONS (3.11 to 3.14), and check that each applies a log like the default Python
	@export PYENV_VERSION="$$(pyenv versions --bare 2>/dev/null | paste -sd: -)"; set -e; missing=; for python in $(PYTHONS); do \
	  if ! "$$python" -c '$(USABLE)' 2>/dev/null; then missing="$$missing $$python"; continue; fi; \
	  venv="build/$${python##*/}"; \
	  $(MAKE) --no-print-directory unit PYTHON="$$python" VENV="$$venv"; \
	  $(BIN)/raftkv fuzz --mode process --python "$$venv/bin/python" --commands 50000 --jobs $(WORKERS); \
	done; \
	if [ -n "$$missing" ]; then \
	  echo "NOT TESTED:$$missing (not found, or without the venv module). Install them, or list paths in PYTHONS." >&2; \
	  exit 1; \
	fi

clean: ## remove build output, virtual environments and benchmark results; keep DATA
	rm -rf $(VENV) build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis benchmarks/.build benchmarks/out
	find raftkv -name '*.so' -delete
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

lint: $(TOOLS)
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .

types: $(TOOLS)
	@echo "checking types"
	@$(BIN)/mypy

unit: $(TOOLS)
	@$(BIN)/python -m pytest tests/unit

# The three installations each use one core and wait for downloads, so they run side by side.
setup: system-packages ## install everything that the tests need
	@+$(call beside,downloads,--silent $(TOOLS))

downloads:
	@+$(call beside,programs,docker-dependencies)

programs:
	@tests/setup/programs.sh

# Unless BASE names a base image, this target builds one, which requires root.
docker-dependencies:
	@BASE="$(BASE)" tests/setup/docker.sh

arm: build/arm/.installed ## install this tree into build/arm, an emulated aarch64 Python; needs Debian, and root for a cross compiler

# An installation made without a compiler lacks the C extension, so reinstall once a compiler is available.
system-packages:
	@command -v gcc >/dev/null || rm -f $(INSTALLED)
	@PYTHON=$(PYTHON) tests/setup/system-packages.sh

# Install the build tools first and disable build isolation, which would ignore their locked versions.
# Most modules of the dependencies are never imported, so they are not precompiled.
# The stamp file lets later runs skip the installation until a prerequisite changes.
INSTALL = $(BIN)/python -m pip install -qq --disable-pip-version-check --no-compile --no-build-isolation --upgrade \
  $(LOCK:%=--constraint %)
BUILD_INPUTS := pyproject.toml release/extension.py $(LOCK) $(shell find raftkv persistence -name '*.[ch]')
$(INSTALLED): $(BUILD_INPUTS)
	@$(PYTHON) -c 'import sys; sys.version_info >= (3, 11) or sys.exit("raftkv needs Python 3.11 or newer: PYTHON=...")'
	@echo "creating the virtual environment $(VENV)"
	@+$(call beside,bytecode,environment)
	@+$(call beside,editable-wheel,dependencies)
	@$(INSTALL) --no-deps --force-reinstall $(VENV)/wheel/*.whl
	@touch $@

# Installs the requirements that the Python expression $(1) selects. Installing them through raftkv would first build it.
install-declared = $(BIN)/python -c 'import tomllib; project = tomllib.load(open("pyproject.toml", "rb"))["project"]; \
  extras = project["optional-dependencies"]; print(*$(1), sep="\n")' >$(VENV)/wanted.txt && \
  $(INSTALL) --requirement $(VENV)/wanted.txt

# Without bytecode, every node would compile raftkv at its start.
bytecode:
	@$(PYTHON) -m compileall -q raftkv persistence chaos

# An environment of another Python version is replaced, because `venv` would keep its interpreter.
environment:
	@if [ -e $(BIN)/python ] && [ "$$($(BIN)/python -V)" != "$$($(PYTHON) -V)" ]; then $(PYTHON) -m venv --clear $(VENV); fi
	@$(PYTHON) -m venv $(VENV)
	@$(INSTALL) pip setuptools

dependencies:
	@echo "installing the dependencies"
	@$(call install-declared,sum((extras[name] for name in extras.keys() - {"all", "dev"}), project["dependencies"]))

# This only builds, because two pips cannot safely change one environment at the same time.
editable-wheel:
	@echo "compiling the C extension, which takes up to a minute"
	@rm -rf $(VENV)/wheel
	@nice $(BIN)/python -c 'from setuptools import build_meta; build_meta.build_editable("$(VENV)/wheel")' \
	  >$(VENV)/build.log 2>&1 || { cat $(VENV)/build.log; exit 1; }

$(TOOLS): $(INSTALLED)
	@echo "installing the development tools"
	@$(call install-declared,extras["dev"])
	@touch $@

# uv runs at full speed, where pip would be emulated. The name of the C extension includes the architecture, so both
# builds can be in the tree.
ARM_INSTALL = $(UV) pip install --quiet --python $(ARM_BIN)/python --no-build-isolation
build/arm/.installed: $(BUILD_INPUTS) tests/setup/arm.sh | $(UV)
	@PYTHON=$(PYTHON) tests/setup/arm.sh
	@echo "installing into build/arm"
	@$(ARM_INSTALL) $(WITHOUT_COMPILER) setuptools
	@$(ARM_INSTALL) $(WITHOUT_COMPILER) --requirement pyproject.toml --extra all --extra dev
	@$(ARM_INSTALL) --no-deps --reinstall --editable .
	@$(ARM_BIN)/python -P -c 'from raftkv.scripting.native import EXTENSION; assert EXTENSION'
	@touch $@
