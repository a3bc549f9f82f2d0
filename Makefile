# `make help` lists the targets. Both `make test` and `make demo` create .venv first when it is not there.

VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready-$(shell pwd -P | cksum | cut -d" " -f1)
# A test that starts nodes often waits for them, so two cores need more than two workers.
WORKERS = 3
PYTEST_FLAGS ?= -n $(WORKERS) --dist worksteal
export PYTHON
# A part of `make campaign` starts no test after this time.
MINUTES ?= 55
RUN_TESTS = $(BIN)/python -m pytest $(PYTEST_FLAGS) --slowest-modules=10 --module-times=build/module-times/$@.txt
# The long modules that `make eager` runs: flows, gathered publishes and handlers start the most tasks.
EAGER_LONG = $(addprefix tests/client/,app/test_app_steps.py app/test_step_branches.py publish/test_gathering.py \
	publish/test_dedup_and_schedules.py publish/test_dropped_receipts.py consume/test_default_behaviour.py worker/test_worker_runs.py)
# The same order of sets in every run. Only a campaign varies it.
test check fast long eager integration coverage: export PYTHONHASHSEED = 1
# Each worker and each node that tests start would compile every module again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.NOTPARALLEL:
.PHONY: help venv test everything long eager integration check fast lint docs demo bench campaign model contract compat containers kubernetes clients coverage format lock lowest wheels seed-search release-checks release clean

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo "Settings: PYTHON=python3.15 (for a new .venv), PYTEST_FLAGS='-n 3 --dist worksteal', HYPOTHESIS_PROFILE=quick|default|deep"

venv: $(READY) ## Create .venv, or bring it up to date

# `make test`, `make long` and `make integration` divide the tests among them (tests/suites/test_suite_division.py).
test: $(READY) ## Run the fast tests and one real pass through each capability, in three minutes
	$(RUN_TESTS) -m "smoke or not long and not integration and not extended" $(ARGS)

everything: ## Run make lint, test, long, eager, compat and integration
	@$(MAKE) --no-print-directory --keep-going lint test long eager compat integration

long: $(READY) ## Run the long tests, which need only Python
	$(RUN_TESTS) -m "long and not smoke and not integration and not extended" $(ARGS)

eager: $(READY) ## Run the SDK's tests with asyncio.eager_task_factory; with all long ones: make eager EAGER_LONG=tests/client
	$(RUN_TESTS) --eager-tasks -m "not long and not integration and not extended" tests/client $(ARGS)
	$(RUN_TESTS) --eager-tasks -m "long and not smoke and not integration and not extended" $(EAGER_LONG) $(ARGS)

integration: $(READY) ## Run the extended tests and those that need other programs, and list what to install
	PATH="$$PATH:$(CURDIR)/.programs/bin" $(RUN_TESTS) -m "integration or extended" $(ARGS)

check: $(READY) ## Run every check and the fast tests, in two minutes: for each commit
	@$(MAKE) --no-print-directory lint & linting=$$!; \
	$(MAKE) --no-print-directory fast; tested=$$?; \
	wait $$linting || { echo "make lint has failed; its messages are above the tests" >&2; exit 1; }; exit $$tested

fast: $(READY) ## Run only the fast tests, with fewer random cases
	HYPOTHESIS_PROFILE=$${HYPOTHESIS_PROFILE:-quick} $(BIN)/python -m pytest $(PYTEST_FLAGS) -m "not long and not integration and not extended" $(ARGS)

lint: $(READY) ## Run every check that runs no code: style, types, imports
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy
	$(BIN)/lint-imports

docs: $(READY) ## Build the manual in build/manual/site; make docs ARGS=--serve also serves it
	$(BIN)/python -m tools.manual $(ARGS)

demo: $(READY) ## Run the demos: a stream of flights (ARGS), then the flights as a job queue (JOB_ARGS)
	$(BIN)/python examples/demo/flights.py $(ARGS)
	$(BIN)/python examples/demo/job_queue.py $(JOB_ARGS)

bench: $(READY) ## Measure a cluster on this machine: make bench ARGS="echo --rate 2000"
	$(BIN)/python -m corgi bench $(ARGS)

campaign: $(READY) ## Run the next part of the tests with fresh seeds and the simulations in full: make campaign MINUTES=55
	PATH="$$PATH:$(CURDIR)/.programs/bin" CAMPAIGN=1 $(BIN)/python -m pytest $(PYTEST_FLAGS) -m "campaign or not integration" --journal=build/campaign --minutes=$(MINUTES) $(ARGS)

model: $(READY) ## Compare Corgi with the model of its manual, with fresh seeds
	PYTHONHASHSEED=1 PYTHONPATH=tests $(BIN)/python -m model $(ARGS)

contract: $(READY) ## Run every framework's workers through every fault: make contract CONTRACT=taskiq,run ARGS="-k poison"
	CONTRACT=$${CONTRACT:-all} $(BIN)/python -m pytest -qs -p no:randomly tests/contract $(ARGS)

compat: $(READY) ## Run the programs of earlier releases, if they are beside the checkout
	@sh tools/check-releases.sh $(BIN) ../shared/compat

containers: ## Build the image and run the systemd unit, without a container engine
	sh tools/check-containers.sh $(ARGS)

kubernetes: $(READY) ## Run the Helm chart on a real Kubernetes, without a container engine: make kubernetes ARGS="-k drain"
	$(BIN)/python -m tools.kubernetes up $(BIN)/python -m pytest $(PYTEST_FLAGS) tests/real_kubernetes $(ARGS)

clients: $(READY) ## Fetch Kafka, and the Kafka and SQS clients for Node.js, Java and Go, for make integration
	@PYTHON=$(BIN)/python sh tools/make-clients.sh .clients $(ARGS)

coverage: $(READY) ## Run the tests and show which lines and branches they miss
	$(BIN)/python -m pytest $(PYTEST_FLAGS) -p pytest_cov --cov --cov-report=term --cov-report=html

format: $(READY) ## Format the code and repair what can be repaired
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

lock: $(READY) ## Resolve the pinned requirements again, and check their wheels: make lock ARGS=--upgrade
	$(BIN)/python tools/lock.py $(ARGS)
	$(BIN)/python -m tools.wheels

lowest: $(READY) ## Run the tests of the dependencies with their lowest supported versions
	$(BIN)/python -m tools.lowest $(ARGS)

wheels: $(READY) ## Check that every pinned package has wheels for Linux on x86-64 and ARM, and for macOS
	$(BIN)/python -m tools.wheels

seed-search: $(READY) ## Run the simulator and the model with fresh seeds, and list those that fail: make seed-search ARGS="--minutes 30"
	$(BIN)/python -m tools.seed_search $(ARGS)

release-checks: $(READY) ## Run or continue the three hours of checks before a release: make release-checks ARGS=--status
	$(BIN)/python -m tools.release_checks $(ARGS)

release: $(READY) ## Set the version, or build, test and date a release: make release ARGS="start 1.2.0", ARGS=finish
	PATH="$$PATH:$(CURDIR)/.programs/bin" $(BIN)/python -m tools.release $(ARGS)

clean: ## Remove .venv, caches and results
	rm -rf $(VENV) .clients .programs build dist htmlcov .coverage .coverage.*
	rm -rf .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# An editable installation has copies of the standalone files.
$(READY): requirements-dev.txt pyproject.toml tools/make-venv.sh $(wildcard src/standalone/*.py src/standalone/*.pth)
	@sh tools/make-venv.sh $(VENV) $(@F)
