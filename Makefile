# Two commands matter: `make demo` and `make test`. Each builds .venv first if it has to.
#
# PYTHON: the interpreter to build .venv from (3.11 or newer).
# SEEDS:  how many `make simulate` runs.
# SEED, MINUTES: of `make world`.
# PLATFORM_SEEDS: which sequences `make platform` runs, such as "17 18".
# INPUTS: how many more `make fuzz` gives each parser.
# RAY:    `make test RAY=no` leaves out the tests that start a real Ray cluster.
# JARS:   a folder with Jepsen's jars, where Maven does not reach Clojars. `make test-all JEPSEN=no` leaves Jepsen out.
# URL:    of the public repository, for the links of `make packages` and `make release`.
# ROWS:   which ones `make installs` tries, such as "3.11-oldest-wheel 3.14-*".

PYTHON ?= $(shell command -v python3.11 || command -v python3)
RAY    ?= yes
JEPSEN ?= yes
SEEDS  ?= 500
SEED   ?= 1
MINUTES ?= 15
BIN    := .venv/bin
READY  := .venv/.ready
BUT_TABLES := data,metrics,serve,kafka,console,archive,schemas
EXTRAS := $(BUT_TABLES),tables,test,lint,docs,release,examples
BENCH  := .venv/.ready-bench
NATS   := 2.15.3
CONDA  := $(shell command -v micromamba || command -v mamba || command -v conda)
LOWEST := .venv/floors
FLOORS := $(BIN)/uv pip install --quiet --resolution lowest-direct -r pyproject.toml -e .
STEP   := $(BIN)/python -m tools.release
# Of the tests' own clusters (tests/ray/ray_nodes.py). Older releases of Ray read it once, when they are imported.
TOKEN  := $(shell printf 'cd%.0s' $$(seq 32))
SAY    := @printf '\033[1m== %s\033[0m\n'
PYTEST := $(BIN)/python -m pytest -q
# Many functions of Ray start one if none runs, and that one would ask clouds' metadata addresses.
NO_RAY := RAY_ENABLE_AUTO_CONNECT=0
# Half as many again as there are cores, because tests of storage wait for the disk; not more than 8, for each takes up to 1 GB.
WORKERS := -n $(shell n=$$(($$(nproc) * 3 / 2)); echo $$((n < 8 ? n : 8)))

# Each command that a test runs, and each worker of Ray, is a process that imports half of the environment: let it find that
# compiled. Ray's own part is compiled beforehand, for its nodes wait no longer than 15 seconds for each other's beginning.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help setup demo semantics total-loss test test-all lowest fuzz static lint types imports deps docs reference core quick on-ray unit ray-tests simulate seeds planted published world platform jepsen surface packages installs release-needs release format bench bench-full bench-check screenshots constraints clean

help:  ## Show this list
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "  make %-11s %s\n", $$1, $$2}'

setup: $(READY)  ## Build .venv with everything in it (the other targets do it by themselves)

# The stamp is older than these files exactly when the dependencies may have changed.
$(READY): pyproject.toml constraints.txt
	$(SAY) "setting up .venv with $(PYTHON)"
	@$(PYTHON) -c 'import sys; sys.exit("raftlog needs Python 3.11 or newer, this is " + sys.version.split()[0]) if sys.version_info < (3, 11) else 0'
	@test -x $(BIN)/python || $(PYTHON) -m venv .venv
	@test -x $(BIN)/uv || $(BIN)/python -m pip install --quiet --disable-pip-version-check uv
	@VIRTUAL_ENV="$(CURDIR)/.venv" $(BIN)/uv pip install --quiet -c constraints.txt -e '.[$(EXTRAS)]'
	@$(BIN)/python -c 'import compileall, ray; compileall.compile_dir(ray.__path__[0], quiet=2, workers=0)'
	@if test -n "$(CONDA)" && ! command -v minio > /dev/null && ! test -x .venv/programs/bin/minio; then \
	  "$(CONDA)" create --yes --quiet --prefix .venv/programs --channel conda-forge minio-server seaweedfs > /dev/null; fi
	@touch $@

demo: $(READY)  ## 336,776 flights through a replicated topic on Ray, with a leader killed half way
	$(SAY) "demo: examples/flights.py"
	@$(BIN)/python examples/flights.py $(ARGS)

semantics: $(READY)  ## At most, at least, exactly once side by side on Ray, with everything being killed
	$(SAY) "semantics: examples/exactly_once.py"
	@$(BIN)/python examples/exactly_once.py $(ARGS)

total-loss: $(READY)  ## An exactly-once pipeline on Ray, with every process killed and every disk removed half way
	$(SAY) "total-loss: examples/total_loss.py"
	@$(BIN)/python examples/total_loss.py $(ARGS)

test: $(READY)  ## What must pass before a change lands: all checks, all quick tests, and each promise once on a real Ray
	@$(MAKE) --no-print-directory static
	@$(MAKE) --no-print-directory quick
	@$(MAKE) --no-print-directory on-ray

test-all: $(READY)  ## Everything: `make test`, the slow tests, all tests on Ray, and `make fuzz lowest world platform jepsen simulate`
	@$(MAKE) --no-print-directory static
	@$(MAKE) --no-print-directory unit
	@$(MAKE) --no-print-directory fuzz
	@$(MAKE) --no-print-directory lowest
	@$(MAKE) --no-print-directory world
	@$(MAKE) --no-print-directory platform
ifeq ($(JEPSEN),yes)
	@$(MAKE) --no-print-directory jepsen
endif
	@$(MAKE) --no-print-directory --jobs=2 --output-sync=target ray-tests simulate

static: $(READY)  ## Style, types, layers, dependencies, the manual's links, and the Raft core's every branch, side by side
	@$(MAKE) --no-print-directory --jobs=2 --output-sync=target types core lint imports deps docs

lint: $(READY)  ## Format and style (ruff), and the house rules
	$(SAY) "ruff: format and lint"
	@$(BIN)/ruff format --check --quiet .
	@$(BIN)/ruff check --quiet .
	@$(BIN)/python -m pytest -q tests/style

types: $(READY)  ## Types (mypy --strict)
	$(SAY) "mypy --strict"
	@$(BIN)/mypy --no-error-summary

imports: $(READY)  ## Which package may import which (import-linter)
	$(SAY) "import-linter: the layers"
	@PYTHONWARNINGS=ignore $(BIN)/lint-imports --no-cache > .venv/lint-imports.txt || { cat .venv/lint-imports.txt; exit 1; }

deps: $(READY)  ## Declared dependencies are the imported ones (deptry)
	$(SAY) "deptry: declared against imported dependencies"
	@$(BIN)/deptry . > .venv/deptry.txt 2>&1 || { cat .venv/deptry.txt; exit 1; }

docs: $(READY)  ## The manual as a site with search, in build/site; a dead link or anchor fails (MkDocs)
	$(SAY) "mkdocs: the manual and its links"
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build > .venv/mkdocs.txt 2>&1 || { cat .venv/mkdocs.txt; exit 1; }

reference: $(READY)  ## Write docs/reference, and the figures of the other pages, anew from the source
	@$(BIN)/python -m tools.reference

core: $(READY)  ## The Raft core's own tests, which must take its every branch
	$(SAY) "pytest and coverage: the Raft core, every branch"
	@$(BIN)/coverage run -m pytest -q tests/raft -m "not slow"
	@$(BIN)/coverage report > .venv/coverage.txt || { cat .venv/coverage.txt; exit 1; }

quick: $(READY)  ## The quick tests without Ray
	$(SAY) "pytest: the quick tests without Ray"
	@$(NO_RAY) $(PYTEST) $(WORKERS) --dist worksteal -m "not slow and not ray" --ignore=tests/raft --ignore=tests/style

on-ray: $(READY)  ## What raftlog promises, once on a real Ray
ifeq ($(RAY),yes)
	$(SAY) "pytest: on a real Ray cluster, each promise once"
	@$(PYTEST) -m "ray and not slow"
endif

unit: $(READY)  ## All tests without Ray
	$(SAY) "pytest: everything without Ray"
	@$(NO_RAY) $(PYTEST) $(WORKERS) --dist worksteal -m "not ray" --ignore=tests/style --hypothesis-profile=new

fuzz: $(READY)  ## Parsers of what others send, each with 5,000 new inputs (INPUTS=) and 4 GB of memory
	$(SAY) "pytest: parsers with random inputs"
	@ulimit -d 4000000; INPUTS=$(or $(INPUTS),5000) $(NO_RAY) $(PYTEST) $(WORKERS) -m parser --hypothesis-profile=new \
	  $$(grep -rl --include='test_*.py' mark.parser tests)

ray-tests: $(READY)  ## All tests on a real Ray cluster, except those of `make platform`
ifeq ($(RAY),yes)
	$(SAY) "pytest: on a real Ray cluster"
	@$(PYTEST) -m ray --ignore=tests/platform
endif

platform: $(READY)  ## Node maintenance as Kubernetes does it, in seeded sequences (PLATFORM_SEEDS=), and Ray's autoscaler
ifeq ($(RAY),yes)
	$(SAY) "pytest: maintenance as platforms do it"
	@PLATFORM_SEEDS="$(PLATFORM_SEEDS)" $(PYTEST) -s -m ray tests/platform
endif

# Two environments, because the extra `tables` needs a newer Ray than the others.
$(LOWEST)/.ready: pyproject.toml | $(READY)
	$(SAY) "the lowest versions that pyproject.toml allows"
	@$(BIN)/uv venv --quiet --clear --python $(PYTHON) $(LOWEST)/others
	@$(BIN)/python tests/compat/floors.py $(BUT_TABLES) > $(LOWEST)/others.txt
	@$(FLOORS) --python $(LOWEST)/others -c $(LOWEST)/others.txt --extra $(BUT_TABLES),test,examples 'ray[client]'
	@$(BIN)/uv venv --quiet --clear --python $(PYTHON) $(LOWEST)/tables
	@$(BIN)/python tests/compat/floors.py tables > $(LOWEST)/tables.txt
	@$(FLOORS) --python $(LOWEST)/tables -c $(LOWEST)/tables.txt --extra $(BUT_TABLES),test,examples,tables
	@touch $@

lowest: export RAY_AUTH_MODE := token
lowest: export RAY_AUTH_TOKEN := $(TOKEN)
lowest: $(LOWEST)/.ready  ## The main paths with the lowest versions that pyproject.toml allows
	$(SAY) "pytest: the main paths with the lowest versions"
	@$(LOWEST)/others/bin/python -m pytest -q -W ignore::DeprecationWarning @tests/compat/main_paths.txt
	@$(LOWEST)/tables/bin/python -m pytest -q -W ignore::DeprecationWarning tests/data/tables/test_delta.py

simulate: $(READY)  ## 500 simulated clusters under faults (SEEDS=, ARGS=), and every planted bug must be found
	@$(MAKE) --no-print-directory seeds planted

seeds: $(READY)
	$(SAY) "simulation: $(SEEDS) seeds"
	@nice -n 10 $(BIN)/python -m simulator --seeds $(SEEDS) --jobs $(shell nproc) $(ARGS)

planted: $(READY)
	$(SAY) "simulation: planted bugs"
	@nice -n 10 $(BIN)/python -m simulator --mutations --jobs $(shell nproc)

published: $(READY)  ## Published failures of other logs, on real brokers with disks and networks of their own (root; ARGS=)
	$(SAY) "published failures of other logs"
	@$(BIN)/python -m tests.published $(ARGS)

world: $(READY)  ## Everything at once on real brokers, drawn from a seed (SEED=, MINUTES=, ARGS=)
	$(SAY) "a world of its own: seed $(SEED), $(MINUTES) minutes"
	@$(BIN)/python -m tests.world --seed $(SEED) --minutes $(MINUTES) $(ARGS)

jepsen: $(READY)  ## Jepsen's clients and checker on Kafka's port: plain, with transactions and TLS, and in a world (Java, Maven; JARS=)
	$(SAY) "Jepsen"
	@$(BIN)/python -m tests.jepsen $(if $(JARS),--jars $(JARS))
	@$(BIN)/python -m tests.jepsen $(if $(JARS),--jars $(JARS)) --transactions --subscribe --tls
	@$(BIN)/python -m tests.jepsen $(if $(JARS),--jars $(JARS)) --transactions --world --seed $(SEED)

surface: $(READY)  ## Write down the API, commands and metrics of this version, which later ones have to keep
	@PYTHONPATH=.:tests/ray $(BIN)/python tests/compat/surface.py

packages: $(READY)  ## The wheel and the sdist of the last commit, checked, in dist (URL=)
	$(SAY) "wheel and sdist"
	@$(STEP) packages --url "$$URL"

installs: packages  ## Install them and the git URL with each Python and the oldest and newest Ray, and run programs (ROWS=)
	$(SAY) "wheels of all dependencies, for other machines"
	@$(STEP) platforms
	$(SAY) "new environments"
	@set -f; $(STEP) installs $(ROWS)

release-needs: $(BENCH)
	@$(STEP) needs
ifeq ($(JEPSEN),yes)
	@$(BIN)/python -m tests.jepsen $(if $(JARS),--jars $(JARS)) --prepare
endif

release: surface  ## All tests, the figures, the packages and a tag; publishes nothing (URL=)
	@$(STEP) check --url "$$URL"
	@$(MAKE) --no-print-directory release-needs
	@$(MAKE) --no-print-directory test-all
	@$(MAKE) --no-print-directory bench-check
	@$(MAKE) --no-print-directory bench-full
	@$(STEP) figures
	@$(MAKE) --no-print-directory installs
	@$(STEP) tag

format: $(READY)  ## Format the code and fix what ruff can fix
	$(SAY) "ruff: format and fix"
	@$(BIN)/ruff check --quiet --fix-only .
	@$(BIN)/ruff format --quiet .

$(BENCH): $(READY)
	$(SAY) "what is measured beside raftlog"
	@VIRTUAL_ENV="$(CURDIR)/.venv" $(BIN)/uv pip install --quiet -c constraints.txt -e '.[bench]'
	@command -v nats-server > /dev/null || ! command -v go > /dev/null || GOBIN="$(CURDIR)/$(BIN)" go install github.com/nats-io/nats-server/v2@v$(NATS)
	@touch $@

bench: $(BENCH)  ## Side by side with NATS, Kafka and Ray, some minutes; writes docs/PERFORMANCE.md
	$(SAY) "bench: transactions"
	@$(BIN)/python bench/transactions.py --rounds 3
	$(SAY) "bench: side by side"
	@$(BIN)/python bench/run.py $(ARGS)

bench-full: $(BENCH)  ## The same with longer turns and more rounds; failover; nodes that come and go
	$(SAY) "bench: transactions"
	@$(BIN)/python bench/transactions.py
	$(SAY) "bench: failover"
	@$(BIN)/python bench/failover.py
	$(SAY) "bench: nodes come and go"
	@$(BIN)/python bench/elastic.py
	$(SAY) "bench: many brokers"
	@$(BIN)/python bench/brokers.py
	$(SAY) "bench: Kafka clients"
	@$(BIN)/python bench/kafka_clients.py
	$(SAY) "bench: side by side, in full"
	@$(BIN)/python bench/run.py --size full $(ARGS)

bench-check: $(BENCH)  ## Fails if raftlog has lost ground against the floor since the kept results
	$(SAY) "bench: against the kept results"
	@$(BIN)/python bench/regress.py $(ARGS)

screenshots: $(READY)  ## Pictures of the console for the docs (needs Chromium and its driver)
	$(SAY) "screenshots: docs/images"
	@PYTHONPATH=.:tests/ray $(BIN)/python -m tests.console.browser.screenshots

constraints: $(READY)  ## Take the newest releases of all dependencies for .venv (constraints.txt); then `make test`
	@$(BIN)/uv pip compile --quiet --upgrade --universal --python-version 3.11 --all-extras --no-header --no-annotate \
	  pyproject.toml -o constraints.txt

clean:  ## Remove .venv and every cache
	rm -rf .venv build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
