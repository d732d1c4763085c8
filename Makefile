# Two commands matter: `make demo` and `make test`. Each builds .venv first if it has to.
#
# PYTHON: the interpreter to build .venv from (by default, the version in .python-version, because Ray has no build for 3.15).
# SEEDS:  how many seeds `make simulate` runs.
# SEED, MINUTES: the seed and the duration of `make world`. MINUTES also applies to `make soak`, and SEED to `make year`.
# INPUTS: how many additional inputs `make fuzz` gives each parser.
# RAY:    `make test RAY=no` leaves out the tests that start a real Ray cluster.
# JARS:   a folder with Jepsen's jars, where Maven does not reach Clojars.
# URL:    the address of the public repository, for the links of `make packages` and `make release`.
# ROWS:   which environments `make installs` tries, such as "3.14-wheel *-upgrade".
# TESTS:  which files or folders `make unit` and `make ray-tests` run.

PYTHON_VERSION := $(shell cat .python-version)
PYTHON ?= $(shell command -v python$(PYTHON_VERSION) || command -v python3)
RAY    ?= yes
SEEDS  ?= 500
SEED   ?= 1
MINUTES ?= 15
INPUTS ?= 5000
# This is a common name in the environment, so only the command line sets it.
ONLY   :=
TESTS  := tests
BIN    := .venv/bin
READY  := .venv/.ready
USER_EXTRAS := data,metrics,serve,kafka,console,archive,mirror,schemas,deployments,tables
EXTRAS := $(USER_EXTRAS),test,lint,docs,release,examples
BENCH  := .venv/.ready-bench
NATS   := 2.15.4
QUIX   := 3.28.2
BYTEWAX := 0.21.1
BYTEWAX_PYTHON := 3.12
CONDA  := $(shell command -v micromamba || command -v mamba || command -v conda)
LOWEST := .venv/floors
NEWEST := .venv/newest
STEP   := $(BIN)/python -m tools.release
# raftlog detects retried tasks through a private method of Ray Data, so other releases of Ray must pass these tests too.
RETRY  := 'tests/data/test_block_watch.py::TestOnRay::test_a_topic_gets_each_row_once[function-options0-3]' \
  'tests/data/test_block_watch.py::TestOnRay::test_a_table_gets_each_row_once[delta]'
SAY    := @printf '\033[1m== %s\033[0m\n'
PYTEST := $(BIN)/python -m pytest -q
# If pytest finds a plugin by itself, it rewrites the assertions of that plugin's whole package. raftlog has a plugin, so each
# pytest of `make test` would spend seconds on that in a new clone. Naming the plugins avoids it.
PLUGINS := --disable-plugin-autoload -p timeout -p hypothesispytest -p raftlog.testing.pytest_plugin
SHORT_STATIC := lint imports deps
LONG_STATIC := types core docs
RUN_JEPSEN := $(BIN)/python -m tests.jepsen $(if $(JARS),--jars $(JARS))
# Many functions of Ray start one if none runs, and that one would ask clouds' metadata addresses.
NO_RAY := RAY_ENABLE_AUTO_CONNECT=0
# Use 1.5 workers per core, because storage tests wait for the disk. The maximum is 8, because each takes up to 1 GB.
WORKERS := -n $(shell n=$$(($$(nproc) * 3 / 2)); echo $$((n < 8 ? n : 8)))
# The quick tests are divided into one shard per core. The other parts of `make test` use the time in which the shards wait.
SHARDS := $(shell n=$$(nproc); echo $$((n < 8 ? n : 8)))
SHARD_TARGETS := $(addprefix quick-,$(shell seq $(SHARDS)))
# The static checks run the first two folders, and the others have no quick test without Ray. Collecting them would take time.
NOT_QUICK := raft style ray platform kubernetes machines

# Every command that a test runs, and every Ray worker, imports much of the environment, so let Python cache bytecode. Ray's
# own modules are compiled in advance, because its processes wait only 15 seconds for each other to start.
unexport PYTHONDONTWRITEBYTECODE
# No node needs these libraries in order to start, so Python compiles their modules only if a test imports them.
UNUSED_RAY := site-packages/ray/(rllib|llm|train|tune)/

# Without this, the last line of a target's output would be make's own, and not the result.
MAKEFLAGS += --no-print-directory

.DEFAULT_GOAL := help
.PHONY: help setup demo semantics total-loss test test-all release-check schemas newest lowest fuzz static test-foreground test-background lint types imports deps docs reference core quick $(SHARD_TARGETS) on-ray unit ray-tests simulate seeds planted programs programs-asyncio programs-blocking year published world soak platform kubernetes machines kafka-apps jepsen jepsen-plain jepsen-tls jepsen-world surface packages installs release format bench bench-check screenshots constraints clean

##@ Every day

demo: $(READY)  ## Send 336,776 flights through a replicated topic on Ray, and kill a leader halfway
	$(SAY) "demo: examples/flights.py"
	@$(BIN)/python examples/flights.py $(ARGS)

test: $(READY)  ## Run what must pass before a change is merged: static checks, quick tests, and the main guarantees on Ray
	@$(MAKE) --jobs test-foreground test-background

# The shortest checks are first. The tests on Ray often wait for processes to start, so they run beside the quick tests.
test-foreground:
	@$(MAKE) --output-sync=target $(SHORT_STATIC)
	@$(MAKE) on-ray quick

# The long static checks have the lowest priority, so that they use only idle time, and do not delay Ray's start. mypy takes
# about as long as the other two together, so two jobs end at about the same time.
test-background:
	@nice -n 19 $(MAKE) --jobs=2 --output-sync=target $(LONG_STATIC)

format: $(READY)  ## Format the code and fix what ruff can fix
	$(SAY) "ruff: format and fix"
	@$(BIN)/ruff check --quiet --fix-only .
	@$(BIN)/ruff format --quiet .

docs: $(READY)  ## Build the manual as a site in build/site, and fail on a dead link (MkDocs)
	$(SAY) "mkdocs: the manual and its links"
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build > .venv/mkdocs.txt 2>&1 || { cat .venv/mkdocs.txt; exit 1; }

reference: $(READY)  ## Regenerate docs/reference, and the figures on other pages, from the source
	@$(BIN)/python -m tools.reference

setup: $(READY)  ## Create .venv and install everything (the other targets do this when needed)

# The stamp is older than these files exactly when the dependencies may have changed.
$(READY): pyproject.toml constraints.txt
	$(SAY) "setting up .venv with $(PYTHON)"
	@$(PYTHON) -c 'import sys; sys.exit("raftlog needs Python 3.14 or newer, this is " + sys.version.split()[0]) if sys.version_info < (3, 14) else 0'
	@test -x $(BIN)/python || $(PYTHON) -m venv .venv
	@test -x $(BIN)/uv || $(BIN)/python -m pip install --quiet --disable-pip-version-check uv
	@VIRTUAL_ENV="$(CURDIR)/.venv" $(BIN)/uv pip install --quiet -c constraints.txt -e '.[$(EXTRAS)]'
	@$(BIN)/python -c 'import compileall, ray, re; compileall.compile_dir(ray.__path__[0], rx=re.compile("$(UNUSED_RAY)"), quiet=2, workers=0)'
	@if test -n "$(CONDA)" && ! command -v minio > /dev/null && ! test -x .venv/programs/bin/minio; then \
	  "$(CONDA)" create --yes --quiet --prefix .venv/programs --channel conda-forge minio-server seaweedfs > /dev/null; fi
	@touch $@

clean:  ## Remove .venv and every cache
	rm -rf .venv build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

help:  ## Show this list
	@awk -F ':.*## ' '/^##@ / {printf "%s%s\n", gap, substr($$0, 5); gap = "\n"} \
	  /^[a-z-]+:.*## / {printf "  make %-14s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

##@ More demonstrations

semantics: $(READY)  ## Compare at-most-once, at-least-once and exactly-once delivery on Ray while processes are killed
	$(SAY) "semantics: examples/exactly_once.py"
	@$(BIN)/python examples/exactly_once.py $(ARGS)

total-loss: $(READY)  ## Run an exactly-once pipeline on Ray, and destroy every process and disk halfway
	$(SAY) "total-loss: examples/total_loss.py"
	@$(BIN)/python examples/total_loss.py $(ARGS)

##@ The parts of `make test`

static: $(READY)  ## Check style, types, layers, dependencies, the manual's links, and the Raft core's branch coverage
	@$(MAKE) --jobs=2 --output-sync=target $(LONG_STATIC) $(SHORT_STATIC)

lint: $(READY)  ## Check formatting and style (ruff), and the project's own rules in tests/style
	$(SAY) "ruff: format and lint"
	@$(BIN)/ruff format --check --quiet .
	@$(BIN)/ruff check --quiet .
	@$(PYTEST) $(PLUGINS) tests/style

types: $(READY)  ## Check types (mypy --strict)
	$(SAY) "mypy --strict"
	@$(BIN)/mypy --no-error-summary

imports: $(READY)  ## Check which package may import which (import-linter)
	$(SAY) "import-linter: the layers"
	@PYTHONWARNINGS=ignore $(BIN)/lint-imports tools/import-contracts.toml --no-cache > .venv/lint-imports.txt \
	  || { cat .venv/lint-imports.txt; exit 1; }

deps: $(READY)  ## Check that the declared dependencies match the imported ones (deptry)
	$(SAY) "deptry: declared against imported dependencies"
	@$(BIN)/deptry . > .venv/deptry.txt 2>&1 || { cat .venv/deptry.txt; exit 1; }

core: $(READY)  ## Run the Raft core's tests, which must cover all of its branches
	$(SAY) "pytest and coverage: the Raft core, every branch"
	@$(BIN)/coverage run -m pytest -q $(PLUGINS) tests/raft -m "not slow"
	@$(BIN)/coverage report > .venv/coverage.txt || { cat .venv/coverage.txt; exit 1; }

quick: $(READY)  ## Run the quick tests that need no Ray
	$(SAY) "pytest: the quick tests without Ray"
	@$(MAKE) --jobs $(SHARD_TARGETS)

$(SHARD_TARGETS): quick-%: $(READY)
	@$(NO_RAY) $(PYTEST) $(PLUGINS) -p tools.pytest_shards --shard=$*/$(SHARDS) -m "not slow and not ray" \
	  $(NOT_QUICK:%=--ignore=tests/%)

on-ray: $(READY)  ## Test each main guarantee once on a real Ray cluster
ifeq ($(RAY),yes)
	$(SAY) "pytest: the main guarantees on a real Ray cluster"
	@$(PYTEST) $(PLUGINS) -m "ray and not slow" tests/ray/test_everyday.py
endif

##@ Longer tests

test-all: $(READY)  ## Run the static checks and all regression tests, with and without Ray, for about six hours
	@$(MAKE) --keep-going --jobs=1 static unit ray-tests platform

unit: $(READY)  ## Run all tests that need no Ray (TESTS=)
	$(SAY) "pytest: everything without Ray"
	@$(NO_RAY) $(PYTEST) $(WORKERS) --dist worksteal -m "not ray" --ignore=tests/style --hypothesis-profile=new $(TESTS)

ray-tests: $(READY)  ## Run all tests on a real Ray cluster, except those of `make platform` (TESTS=)
ifeq ($(RAY),yes)
	$(SAY) "pytest: on a real Ray cluster"
	@$(PYTEST) -m ray --ignore=tests/platform $(TESTS)
endif

fuzz: $(READY)  ## Fuzz each parser of untrusted input with 5,000 new inputs (INPUTS=), within 4 GB of memory
	$(SAY) "pytest: parsers with random inputs"
	@ulimit -d 4000000; INPUTS=$(INPUTS) $(NO_RAY) $(PYTEST) $(WORKERS) -m parser --hypothesis-profile=new \
	  $$(grep -rl --include='test_*.py' mark.parser tests | sort)

simulate: $(READY)  ## Simulate 500 clusters under faults (SEEDS=, ARGS=), and check that every planted bug is found
	@$(MAKE) seeds planted

seeds: $(READY)
	$(SAY) "simulation: $(SEEDS) seeds"
	@nice -n 10 $(BIN)/python -m simulator --seeds $(SEEDS) --jobs $(shell nproc) $(ARGS)

planted: $(READY)
	$(SAY) "simulation: planted bugs"
	@nice -n 10 $(BIN)/python -m simulator --mutations --jobs $(shell nproc)

programs: $(READY)  ## Run generated client programs under faults, each of which must be exact or get a clear error (SEED=)
	@$(MAKE) programs-asyncio programs-blocking

programs-asyncio: $(READY)
	$(SAY) "generated programs: asyncio, from seed $(SEED)"
	@$(NO_RAY) $(BIN)/python -m tests.programs --first $(SEED) --count 2000 $(ARGS)

programs-blocking: $(READY)
	$(SAY) "generated programs: blocking, from seed $(SEED)"
	@$(NO_RAY) $(BIN)/python -m tests.programs --first $(SEED) --count 200 --blocking $(ARGS)

schemas: $(READY)  ## Copy and load 2,000 generated schemas of each format, and compare with the formats' libraries (SEED=)
	$(SAY) "generated schemas: from seed $(SEED)"
	@$(NO_RAY) $(BIN)/python -m tests.schemas.generated --first-seed $(SEED) --schemas 2000 $(ARGS)

year: $(READY)  ## Simulate a year with quiet weeks, outages and redeploys, in which nothing may expire wrongly or keep growing (SEED=, ARGS=)
	$(SAY) "simulation: a year, seed $(SEED)"
	@nice -n 10 $(BIN)/python -m simulator.year --seed $(SEED) $(ARGS)

world: $(READY)  ## Stress real brokers with a random mix of all features and faults (SEED=, MINUTES=, ARGS=)
	$(SAY) "all features and faults at once: seed $(SEED), $(MINUTES) minutes"
	@$(BIN)/python -m tests.world --seed $(SEED) --minutes $(MINUTES) $(ARGS)

soak: MINUTES = 60
soak: $(READY)  ## Run for an hour on real Ray at a fast pace, and check that nothing keeps growing (Linux; MINUTES=, ARGS=)
	$(SAY) "soak test: $(MINUTES) minutes"
	@$(NO_RAY) PYTHONPATH=.:tests/ray $(BIN)/python -m tests.soak --minutes $(MINUTES) $(ARGS)

published: $(READY)  ## Replay failures that were published about other logs, on real brokers (needs root; ARGS=)
	$(SAY) "published failures of other logs"
	@$(BIN)/python -m tests.published $(ARGS)

$(LOWEST)/.ready: pyproject.toml | $(READY)
	$(SAY) "the lowest versions that pyproject.toml allows"
	@$(BIN)/uv venv --quiet --clear --python $(PYTHON) $(LOWEST)
	@$(BIN)/python tests/compat/floors.py $(USER_EXTRAS) > $(LOWEST)/floors.txt
	@$(BIN)/uv pip install --quiet --python $(LOWEST) --resolution lowest-direct -r pyproject.toml -e . \
	  --extra $(USER_EXTRAS),test,examples -c $(LOWEST)/floors.txt
	@touch $@

lowest: $(LOWEST)/.ready  ## Test the main paths with the lowest dependency versions that pyproject.toml allows
	$(SAY) "pytest: the main paths with the lowest versions"
	@$(LOWEST)/bin/python -m pytest -q @tests/compat/main_paths.txt $(RETRY)

newest: $(READY)  ## Run the quick tests and those of the main guarantees with the newest Ray and aiokafka, whatever pyproject.toml allows
	$(SAY) "the newest Ray and aiokafka"
	@$(BIN)/uv venv --quiet --clear --python $(PYTHON) $(NEWEST)
	@$(BIN)/uv pip install --quiet --python $(NEWEST) -e '.[$(EXTRAS)]'
	@$(BIN)/uv pip install --quiet --python $(NEWEST) --upgrade ray aiokafka
	@$(BIN)/uv pip list --quiet --python $(NEWEST) | grep -E '^(ray|aiokafka) '
	@$(MAKE) BIN=$(NEWEST)/bin on-ray quick
ifeq ($(RAY),yes)
	$(SAY) "pytest: retried tasks of Ray Data"
	@$(NEWEST)/bin/python -m pytest -q $(RETRY)
endif

##@ Tests with other systems

platform: $(READY)  ## Test with Ray's autoscalers v1 and v2, on fake nodes
ifeq ($(RAY),yes)
	$(SAY) "pytest: Ray's autoscaler"
	@$(PYTEST) -s -m ray tests/platform
endif

kubernetes: $(READY)  ## Install, break and upgrade the Helm chart on a real Kubernetes (needs root; ARGS=)
	$(SAY) "pytest: on a real Kubernetes"
	@$(NO_RAY) $(PYTEST) -s -m kubernetes tests/kubernetes $(ARGS)

machines: $(READY)  ## Run `ray up cluster.yaml` on hosts with sshd and systemd, and break and upgrade them (needs root; ARGS=)
	$(SAY) "pytest: cluster.yaml on test hosts"
	@$(NO_RAY) $(PYTEST) -s -x -m machines tests/machines $(ARGS)

kafka-apps: $(READY)  ## Run Flink, Spark, Debezium and Quix Streams, with broker kills (needs Java 25 and 17, Maven 3.10 and PostgreSQL; ARGS=)
	$(SAY) "Kafka applications"
	@$(NO_RAY) $(BIN)/python -m tests.kafka.applications $(ARGS)

jepsen: $(READY)  ## Run Jepsen's Kafka workload: plain, with transactions and TLS, and under stress (needs Java and Maven; JARS=)
	@$(MAKE) jepsen-plain jepsen-tls jepsen-world

jepsen-plain: $(READY)
	$(SAY) "Jepsen"
	@$(RUN_JEPSEN)

jepsen-tls: $(READY)
	$(SAY) "Jepsen: transactions and TLS"
	@$(RUN_JEPSEN) --transactions --subscribe --tls

jepsen-world: $(READY)
	$(SAY) "Jepsen: under stress"
	@$(RUN_JEPSEN) --transactions --world --seed $(SEED)

##@ Benchmarks

$(BENCH): $(READY)
	$(SAY) "installing the systems to compare with"
	@VIRTUAL_ENV="$(CURDIR)/.venv" $(BIN)/uv pip install --quiet -c constraints.txt -e '.[bench]'
	@# Quix Streams needs an older confluent-kafka than the other benchmarks, so it gets a folder of its own.
	@$(BIN)/uv pip install --quiet --python $(BIN)/python --target .venv/quix quixstreams==$(QUIX)
	@# Bytewax has no wheels for newer versions of Python, so it gets an environment of its own.
	@if test -x .venv/bytewax/bin/python; then :; elif test -n "$(CONDA)"; then \
	  "$(CONDA)" create --yes --quiet --prefix .venv/bytewax --channel conda-forge python=$(BYTEWAX_PYTHON) > /dev/null; \
	  else $(BIN)/uv venv --quiet --python $(BYTEWAX_PYTHON) .venv/bytewax; fi
	@$(BIN)/uv pip install --quiet --python .venv/bytewax/bin/python --only-binary bytewax 'bytewax[kafka]==$(BYTEWAX)' orjson
	@command -v nats-server > /dev/null || ! command -v go > /dev/null || GOBIN="$(CURDIR)/$(BIN)" go install github.com/nats-io/nats-server/v2@v$(NATS)
	@if test -n "$(CONDA)" && ! command -v redis-server > /dev/null && ! test -x $(BIN)/redis-server; then \
	  "$(CONDA)" create --yes --quiet --prefix .venv/redis --channel conda-forge redis-server > /dev/null && \
	  ln -sf ../redis/bin/redis-server $(BIN)/; fi
	@touch $@

bench: $(BENCH)  ## Measure every published figure, and rewrite the pages that show them (ARGS= parts, or --quick)
	@$(BIN)/python bench/run.py $(ARGS)

bench-check: $(READY)  ## Fail if the working tree does more work or waits longer than the last release, by counts (Linux)
	$(SAY) "bench: the working tree against the last release"
	@$(BIN)/python bench/regress.py $(ARGS)

##@ Releases

release: surface  ## Build and install the packages, run the release check and create a tag, without publishing anything (URL=)
	@$(STEP) check --url "$$URL"
	@$(MAKE) installs
	@$(MAKE) release-check
	@$(STEP) tag

surface: $(READY)  ## Record this version's API, commands and metrics, which later versions must keep
	@PYTHONPATH=.:tests/ray $(BIN)/python tests/compat/surface.py

packages: $(READY)  ## Build and check the wheel and the sdist of the last commit, in dist (URL=)
	$(SAY) "wheel and sdist"
	@$(STEP) packages --url "$$URL"

installs: packages  ## Install the packages in new environments, and run the README's program with them (ROWS=)
	$(SAY) "wheels of all dependencies, for other machines"
	@$(STEP) platforms
	$(SAY) "new environments"
	@set -f; $(STEP) installs $(ROWS)

screenshots: $(READY)  ## Take the console's screenshots for the docs (needs Chromium and its driver)
	$(SAY) "screenshots: docs/images"
	@PYTHONPATH=.:tests/ray $(BIN)/python -m tests.console.browser.screenshots

constraints: $(READY)  ## Update constraints.txt to the newest releases of all dependencies; run `make test` afterwards
	@$(BIN)/uv pip compile --quiet --upgrade --universal --python-version $(PYTHON_VERSION) --all-extras --no-header --no-annotate \
	  pyproject.toml -o constraints.txt

##@ The release check

# The shortest parts are first, so that most failures show early.
CHECK_PARTS := check-static check-stored check-kafka check-install check-random check-ray check-unit
.PHONY: $(CHECK_PARTS) $(CHECK_PARTS:%=run-%)
COMMIT := $(shell git rev-parse HEAD 2> /dev/null)
# Each version gets other seeds, far from those of `make simulate`. A seed that has failed is run again after the fix.
NEW_SEED = $(shell echo $$((1000000 + $$(grep '^version = ' pyproject.toml | cksum | cut -d ' ' -f 1) % 1000000000)))
# The scheduled workflows run these folders whole. They hold the tests of Kafka's clients, of growth, and of our own rigs.
SCHEDULED := kafka growth bench jepsen programs published simulation soak world
RAY_CHECKS := $(addprefix tests/,examples manual data deploy) $(patsubst %,tests/ray/test_%.py,everyday end_to_end failures)

release-check: $(READY)  ## Run the following parts on one commit, in about three hours on two cores
	@$(STEP) unchanged $(COMMIT)
	@$(MAKE) --keep-going --jobs=1 COMMIT=$(COMMIT) $(CHECK_PARTS)
	$(SAY) "the release check has passed on commit $(COMMIT)"

check-static:  ## Run the static checks
check-stored:  ## Open the data that each release has stored
check-kafka:  ## Run the quick tests of Kafka's protocol, and `make kafka-apps`
check-install:  ## Test the lowest dependency versions, and an installation of the wheel
check-random:  ## Run the simulator, generated programs and generated schemas with new seeds
check-ray:  ## Run the examples, the manual, Ray Data, deploy/ and the main guarantees on Ray
check-unit:  ## Run the tests that need no Ray, except those of Kafka, growth and the rigs

# The variables are set here, so that those of the caller cannot leave tests out.
$(CHECK_PARTS): $(READY)
	@$(STEP) unchanged $(COMMIT)
	@$(MAKE) run-$@ RAY=yes ARGS= PYTEST_ADDOPTS= REQUIRE_RELEASES=yes
	@$(STEP) unchanged $(COMMIT)
	$(SAY) "$@ has passed on commit $(COMMIT)"

run-check-static: static

run-check-stored:
	$(SAY) "pytest: the stored data of every release"
	@$(NO_RAY) $(PYTEST) tests/stored

run-check-kafka:
	@$(MAKE) unit TESTS="tests/kafka -m 'not slow and not ray'"
	@$(MAKE) kafka-apps

run-check-install:
	@$(MAKE) lowest
	@$(MAKE) installs ROWS='*-wheel'

run-check-random:
	@$(MAKE) seeds SEEDS=25 ARGS="--seed $(NEW_SEED)"
	@$(MAKE) programs-asyncio SEED=$(NEW_SEED) ARGS="--count 200"
	@$(MAKE) programs-blocking SEED=$(NEW_SEED) ARGS="--count 20"
	@$(MAKE) schemas SEED=$(NEW_SEED) ARGS="--schemas 100"

run-check-ray:
	@$(MAKE) ray-tests TESTS="$(RAY_CHECKS)"

run-check-unit:
	@$(MAKE) unit TESTS="tests $(addprefix --ignore=tests/,stored $(SCHEDULED))"
