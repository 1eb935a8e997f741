# make run      install into .venv and start the broker; its data is in ./mq9-data
# make test     install into .venv and run the tests
# make help     list all targets
#
# This needs only make and Python 3.14 or newer. PYTHON=... selects another Python, VENV=... another
# environment. ARGS=... adds arguments for the program:
#
#   make run ARGS="--port 4333"
#   make test ARGS="-k fetch -x"
#
# PART=... limits a check, and what it installs, to one part of the project (docs/contributing/parts.md):
#
#   make check PART=core

VENV ?= .venv
ARGS ?=
BIN := $(VENV)/bin
PARTS := core protocols client adapters sdks deployment
PART :=
ifneq ($(PART),$(filter $(PARTS),$(firstword $(PART))))
$(error PART must be one of: $(PARTS))
endif
OF_PART := $(if $(PART),--part=$(PART))
# The extra of pyproject.toml that the checks need, and the file that pins its packages.
EXTRA := dev$(if $(PART),-$(PART))
CONSTRAINTS := constraints.txt
DEV := $(VENV)/.installed-$(EXTRA)
# Only the tests of the registry, in the core, need hnswlib and the multilingual model.
DEV_SLOW := $(if $(filter-out core,$(PART)),$(DEV),$(VENV)/.installed-slow)
# With STRICT_SKIPS=1, as in CI, a skip fails the run unless tests/support/skips.py lists it.
SKIPS := -p tests.support.skips $(if $(STRICT_SKIPS),--strict-skips)
PYTEST := $(BIN)/python -m pytest $(SKIPS) $(OF_PART)
# Tests run in several processes at the same time, because many of them wait for servers.
PARALLEL := --processes auto
NOT_IN_CHECKS := long or bench or containers
SLOW := -m "(slow or heavy) and not ($(NOT_IN_CHECKS))" --timeout 600
MYPY_PRODUCT := $(if $(PART),$(BIN)/python -m scripts.parts types $(PART),$(BIN)/mypy mq9 broker_node meta_service)
# `make check-changed` compares with this branch or commit.
BASE ?= origin/main
# Each run stalls the tests in another way (tests/support/stalls.py). A failure names the seed.
SEED := $(shell date +%s)
STALLED := -m "not (tidy or $(NOT_IN_CHECKS))" --timeout 600 --stalls $(SEED)
# Tests start hundreds of processes. Without this, they compile the source each time if the environment sets the variable.
export PYTHONDONTWRITEBYTECODE :=
# The threads of numpy use a processor while they wait. A broker sets this too, but pytest imports numpy before it.
test slow sample bounds compat check-changed stalls: export OPENBLAS_NUM_THREADS := 1

.DEFAULT_GOAL := help
.PHONY: help run hnsw models test programs slow sample bounds compat check check-changed stalls newest lint types types-native format long seeds bench fuzz interop sdk cluster containers coverage pythons transcripts docs site site-search dist lock clean

help: ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/  make \1\t\2/p' $(MAKEFILE_LIST) | expand -t 22

# An environment is created again if its Python is gone or is not that of PYTHON=..., or if its installation has not ended.
UNUSABLE := $(shell PYTHON='$(PYTHON)' scripts/venv $(VENV) --check || echo unusable)
.PHONY: unusable

# Stamp files: a second `make run` installs nothing. mq9 itself is installed in editable mode, so changes need
# no new installation.
$(VENV)/.installed: pyproject.toml broker_node/base/_loops.c scripts/venv $(UNUSABLE)
	@scripts/venv $(VENV)
	@touch $@

$(VENV)/.installed-dev: pyproject.toml $(CONSTRAINTS) broker_node/base/_loops.c scripts/venv $(UNUSABLE)
	@scripts/venv $(VENV) dev $(CONSTRAINTS)
	@touch $@ $(VENV)/.installed $(PARTS:%=$@-%)

$(VENV)/.installed-dev-%: pyproject.toml $(CONSTRAINTS) broker_node/base/_loops.c scripts/venv $(UNUSABLE)
	@scripts/venv $(VENV) dev-$* $(CONSTRAINTS)
	@touch $@ $(VENV)/.installed

# Everything that takes long to install. The tests of a package that could not be installed are skipped, except in CI.
$(VENV)/.installed-slow: $(DEV) models/pyproject.toml scripts/models
	@scripts/venv $(VENV) hnsw $(CONSTRAINTS) || true
	@scripts/models $(VENV) || true
	@touch $@

$(VENV)/.installed-site: pyproject.toml $(CONSTRAINTS) scripts/venv $(UNUSABLE)
	@scripts/venv $(VENV) site $(CONSTRAINTS)
	@touch $@

run: $(VENV)/.installed ## install and start the broker; its data is in ./mq9-data
	@$(BIN)/python -m broker_node.cli.servers.fetch_model $(ARGS)
	@exec $(BIN)/mq9 server $(ARGS)

hnsw: $(VENV)/.installed ## install hnswlib, for searches among more than 50,000 vectors; needs a C++ compiler and minutes
	@scripts/venv $(VENV) hnsw

models: $(VENV)/.installed ## install the model for agents in other languages than English; downloads 0.5 GB
	@scripts/models $(VENV)

test: $(DEV) ## install and run the tests
	$(PYTEST) $(PARALLEL) $(ARGS)

programs: $(DEV) ## build the clients and tools of other languages; otherwise the first `make slow` does
	$(BIN)/python -m scripts.build_programs $(OF_PART) $(ARGS)

slow: $(DEV_SLOW) ## run the tests that `make test` leaves out because they take longer
	$(PYTEST) $(PARALLEL) $(SLOW) $(ARGS)

sample: $(DEV_SLOW) ## run the fixed part of `make slow` that CI runs: fewer combinations, and not the longest tests
	$(PYTEST) --sample $(PARALLEL) $(SLOW) $(ARGS)

bounds: $(DEV) ## run a fixed sample of tests with tiny pages, scans and batches; ARGS="--seeds 7" runs all suites
	$(BIN)/python -m tests.bounds $(SKIPS) $(OF_PART) $(ARGS)

compat: $(DEV_SLOW) ## before a release: run the manual's programs and the clients of the previous release against this code
	$(BIN)/python -m tests.releases $(OF_PART) $(PARALLEL) --timeout 600 $(ARGS)

check: $(DEV_SLOW) $(if $(PART),,$(VENV)/.installed-site) ## run lint and type checks, build the site, and run all tests; PART=core selects one part
	scripts/check $(ARGS)

check-changed: lint types $(DEV_SLOW) ## run lint and type checks, and the tests that the changes since BASE=origin/main can affect
	$(PYTEST) $(PARALLEL) -m "not (tidy or $(NOT_IN_CHECKS))" --timeout 600 --changed-since $(BASE) $(ARGS)
	$(PYTEST) $(PARALLEL) $(STALLED) --edited-since $(BASE) $(ARGS)

stalls: $(DEV_SLOW) ## run the fast and slow tests while their event loops and new threads stall at random; SEED=7 repeats a run
	$(PYTEST) $(PARALLEL) $(STALLED) $(ARGS)

NEWEST := PART=adapters VENV=.venv-newest EXTRA=dev-frameworks CONSTRAINTS=
# The extras hold these back, and with them the packages that need them.
HELD_BACK := celery langchain langchain-core langchain-openai langgraph langgraph-prebuilt openai-agents pydantic-ai-slim

newest: ## check the adapters with the latest frameworks, also beyond what the extras permit, in a new .venv-newest
	rm -rf .venv-newest
	$(MAKE) .venv-newest/.installed-dev-frameworks $(NEWEST)
	.venv-newest/bin/python -m pip install --quiet --upgrade $(HELD_BACK)
	MQ9_UNTESTED_FRAMEWORKS=1 $(MAKE) check $(NEWEST)

# The rules for the source apply to all parts.
lint: $(DEV) ## check formatting and the rules for the source
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/python -m pytest $(SKIPS) -q -m tidy tests/tidy

types: types-native ## run mypy in strict mode, for this system and for macOS
	$(MYPY_PRODUCT) --platform darwin --cache-dir .mypy_cache/darwin

types-native: $(DEV) ## run mypy only for this system, as CI does
ifeq ($(PART),)
	$(BIN)/mypy
	$(BIN)/mypy docs/examples/support-desk/*.py
else
	$(MYPY_PRODUCT)
endif

format: $(DEV) ## fix lint errors and format the code
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

long: $(DEV) ## run the tests that take minutes: repeated crashes, soak tests, damaged files, tiny bounds
	$(PYTEST) -m "long" --timeout 3600 $(ARGS)
ifeq ($(ARGS),)
	$(MAKE) bounds ARGS="--seeds 1-3 $(PARALLEL)"
	$(MAKE) bounds ARGS="--seeds 4-20 --suite readers"
endif

seeds: $(DEV) ## run seeds of the simulated cluster, such as ARGS="--seeds 1-200" or ARGS="--seed 7 --log"
	$(BIN)/python -m tests.cluster.whole $(ARGS)

bench: $(VENV)/.installed-dev ## measure mq9 and nats-server on this machine
	$(BIN)/python -m bench $(ARGS)

fuzz: $(DEV) ## run the fuzz tests; FUZZ_EXAMPLES=100000 sets the number of inputs for each
	MQ9_TEST_EXAMPLES=$${FUZZ_EXAMPLES:-100000} $(PYTEST) -m "fuzz" --timeout 7200 $(ARGS)

interop: $(DEV) ## test all real clients that this machine can build, also the slow ones
	$(PYTEST) tests/interop -m "interop or heavy" --timeout 1800 $(ARGS)

sdk: $(DEV) ## build and test the clients of all languages whose tools are installed; ARGS="-k js" selects one
	$(PYTEST) $(PARALLEL) sdk/conformance -m "not long" $(ARGS)

cluster: $(DEV) ## run the tests for a single broker on a cluster of three brokers
	$(PYTEST) $(PARALLEL) --cluster -m "not bench and not heavy and not long" $(ARGS)

containers: $(DEV) ## test the image, Compose and the chart on Docker and Kubernetes; see tests/containers/README.md
	$(PYTEST) tests/containers -m containers -p no:randomly -v $(ARGS)

coverage: $(VENV)/.installed-dev ## run the tests and measure the coverage
	$(BIN)/python -m coverage run -m pytest $(ARGS)
	$(BIN)/python -m coverage combine --quiet
	$(BIN)/python -m coverage report

pythons: ## run the tests with every supported Python version that is installed
	@for version in 3.14 3.15; do \
		if python$$version --version >/dev/null 2>&1; then \
			$(MAKE) test PYTHON=python$$version VENV=.venv-$$version || exit 1; \
		else echo "python$$version is not installed"; fi; \
	done

transcripts: $(DEV) ## update the golden transcripts; review the diff
	$(PYTEST) tests/transcripts -m "" --rewrite-transcripts $(ARGS)

docs: $(DEV) ## update the generated tables in docs/, the lists of public names and stored forms, and the copies of the version
	$(BIN)/python -m scripts.version
	$(BIN)/python -m scripts.docs_tables
	$(BIN)/python -m scripts.surface
	$(BIN)/python -m scripts.stored_forms
	$(BIN)/python -m scripts.helm_files

site: $(VENV)/.installed-site ## build the manual as a site with search, in build/site
	$(BIN)/python -m scripts.docs_site

site-search: site ## build the site, and test that its search finds the standard terms; needs Node.js
	node tests/docs/site_search.mjs

dist: $(DEV) ## build the packages of a release, in dist/
	$(BIN)/python -m scripts.dist $(ARGS)

UPGRADE := --upgrade
COMPILE := $(BIN)/uv pip compile --universal --python-version 3.14 $(UPGRADE) --no-header --no-annotate --no-emit-index-url --quiet

# It does not need the pinned environment, whose installation fails while the pins contradict pyproject.toml.
lock: $(VENV)/.installed ## update the pinned packages of the image and of development; UPGRADE= changes only what pyproject.toml requires
	@test -x $(BIN)/uv || $(BIN)/python -m pip install --quiet uv
	$(COMPILE) pyproject.toml --extra dev --extra hnsw --extra site --output-file $(CONSTRAINTS)
	@# The upper bounds for Macs would also hold the image back.
	mkdir -p build/lock && sed "/sys_platform == 'darwin'/d" pyproject.toml >build/lock/pyproject.toml
	$(COMPILE) build/lock/pyproject.toml --extra server --extra hnsw --extra s3 --extra otel --generate-hashes \
		--output-file deploy/docker/requirements.lock

clean: ## remove all files that make created, except data
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .coverage* build dist *.egg-info
