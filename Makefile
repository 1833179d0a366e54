# `make` lists the recipes. Everything runs from .venv in this checkout, which `make venv` builds from the locks.

# The flagd provider, which examples and tests use, needs cachebox 5, and that has no build for Python 3.15.
PYTHON_VERSION := $(shell cat .python-version)
PYTHON ?= $(shell command -v python$(PYTHON_VERSION) || command -v python3)
NEWEST_PYTHON ?= 3.15
BIN := .venv/bin
# uv installs in a tenth of the time of pip; behind a mirror, name it in UV_DEFAULT_INDEX
INSTALL := $(BIN)/uv pip install --quiet --system-certs --python $(BIN)/python
INSTALL_ON_NEWEST := $(BIN)/uv pip install --quiet --system-certs --python build/quick-newest --no-deps
# A process takes whole files, in the order of tests/conftest.py.
BY_FILE := --dist loadfile --no-loadscope-reorder
# Four processes on two cores, because many slow tests wait for a broker.
IN_PARALLEL := -n 4 $(BY_FILE)
BUILD_WHEEL := $(BIN)/uv build --quiet --wheel --no-build-isolation --python $(BIN)/python
COMPILE := $(BIN)/uv pip compile --system-certs --quiet --universal --python-version $(PYTHON_VERSION) --generate-hashes --no-emit-index-url --no-header
SOURCES := cli export operations pipeline readout responder signals sinks unit_metrics
SHARED_WITH_MUTMUT := coverage pluggy pytest pyyaml rich typing-extensions

# Images often set this; without compiled files each start of a command takes three times as long.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help venv demo quick test test-slow newest quick-newest guarantees chaos fmt lint docs bench broker lock compare release
.PHONY: site mutants properties real-models test-unleash smoke bench-small dist try-dist

help: ## list these recipes
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 14

venv: .venv/has-dev ## build .venv from the locks, with the project and all that its tests need

demo: .venv/has-demo ## run a sample A/B test on an embedded broker, and check the result
	$(BIN)/evidence demo

real-models: .venv/has-demo ## release a real model on this machine, and check the readout; HANG=1 hangs its server; needs llama.cpp
	$(BIN)/uv run --quiet --system-certs --no-project --python $(BIN)/python --with-requirements examples/real_models/requirements.txt \
		python examples/real_models $(if $(HANG),--hang)

test: venv ## lint and the quick tests; needs only Python, and takes four to six minutes on two cores
	@$(MAKE) --no-print-directory --jobs 2 lint quick

quick: venv ## the tests of `make test`, without lint
	HYPOTHESIS_PROFILE=ci $(BIN)/pytest -n 2 $(BY_FILE) --quiet -m "not slow"

test-slow: PART := # only the command line may narrow the run, not the environment
test-slow: SELECTION :=
test-slow: venv ## all other tests, or only those of SELECTION=commit or nightly, and of PART=compute, brokers or programs
	$(BIN)/pytest $(IN_PARALLEL) -m '$(if $(PART),part(name="$(PART)"),slow)$(if $(SELECTION), and selection(name="$(SELECTION)"))'

test-unleash: venv ## the tests of flag services on the real Unleash at TEST_UNLEASH_URL, with the admin token TEST_UNLEASH_TOKEN
	$(if $(and $(TEST_UNLEASH_URL),$(TEST_UNLEASH_TOKEN)),,$(error no Unleash is named; set TEST_UNLEASH_URL and TEST_UNLEASH_TOKEN))
	$(BIN)/pytest tests/integration/test_flag_services.py tests/responder/release -k real_unleash

smoke: ## build the image, and check that docker-compose.yml runs a test with results; needs Docker and jq
	.ci/smoke

newest: venv ## install as a user would, without locks or a compiler, on the newest supported Python, and run the demo
	$(BIN)/uv venv --quiet --clear --python $(NEWEST_PYTHON) build/newest
	$(BUILD_WHEEL) --out-dir build/newest
	$(BIN)/uv pip install --quiet --system-certs --python build/newest --only-binary :all: "$$(echo build/newest/*.whl)[demo]"
	build/newest/bin/evidence demo --events 2000 --home build/newest/demo

quick-newest: venv ## the tests of `make test` on the newest supported Python, with all locked packages but flagd's provider
	$(BIN)/uv venv --quiet --system-certs --seed --clear --python $(NEWEST_PYTHON) build/quick-newest
	printf 'cachebox\nopenfeature-provider-flagd\n' > build/quick-newest/excluded.txt
	$(INSTALL_ON_NEWEST) --require-hashes --requirement requirements-dev.txt --excludes build/quick-newest/excluded.txt
	$(INSTALL_ON_NEWEST) --no-build-isolation --editable . --editable client
	HYPOTHESIS_PROFILE=ci build/quick-newest/bin/pytest -n 2 $(BY_FILE) --quiet -m "not slow"

guarantees: venv ## run the tests that tests/README.md names
	CI=true CHAOS_MINUTES=1 $(BIN)/pytest $(IN_PARALLEL) $$(sed -nE 's/.*\[`(\w+)`\]\((.+)\).*/tests\/\2::\1/p' tests/README.md)

mutants properties: SEED := $(shell date +%s)

mutants: SAMPLE := 100
mutants: venv build/mutmut/has-mutmut ## plant SAMPLE (100) small bugs in the join, checkpoints and rollbacks, by SEED, and show those that tests miss
	PYTHONPATH=$(CURDIR)/build/mutmut $(BIN)/python -m tests.support.mutants --sample $(SAMPLE) --seed $(SEED)

properties: EXAMPLES := 1000
properties: LAKES := 20
properties: venv ## run the property tests with EXAMPLES (1000) examples instead of 20, and on LAKES (20) drawn lakes, by a new SEED
	HYPOTHESIS_PROFILE=weekly HYPOTHESIS_EXAMPLES=$(EXAMPLES) $(BIN)/pytest -m hypothesis --hypothesis-seed $(SEED) --timeout 3600 \
		&& MEANING_SEEDS=$(LAKES) MEANING_FIRST_SEED=$(SEED) $(BIN)/pytest tests/one_meaning \
		|| { echo "To repeat this run: make properties SEED=$(SEED) EXAMPLES=$(EXAMPLES) LAKES=$(LAKES)"; exit 1; }

chaos: venv ## kill, hang and starve workers and brokers for CHAOS_MINUTES (60), by CHAOS_SEED; see tests/chaos/README.md
	CHAOS_MINUTES=$(or $(CHAOS_MINUTES),60) $(BIN)/pytest tests/chaos
	$(BIN)/python -m tests.chaos.long --minutes $(or $(CHAOS_MINUTES),60) $(if $(CHAOS_SEED),--seed $(CHAOS_SEED)) $(if $(CHAOS_BUCKET),--bucket)

fmt: venv ## format the code and apply safe lint fixes
	$(BIN)/ruff check --fix-only --quiet .
	$(BIN)/ruff format .

lint: venv ## ruff, mypy, import-linter, and that metrics have one reader
	@! grep -rlE 'rule_readings\.sql"|event_reading\(' $(SOURCES) --include '*.sql' --include '*.py' | grep -vE '/rule_(units|readings)\.sql$$' \
		|| { echo 'these files read metrics in SQL; call counted_readings or NamedEvents.readings instead'; exit 1; }
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/mypy --config-file client/pyproject.toml client/evidence_client
	$(BIN)/lint-imports

docs: venv ## regenerate docs/commands.md from the help texts, and docs/columns.md from the columns' comments
	$(BIN)/python -m tests.support.commands_page
	$(BIN)/python -m tests.support.columns_page

site: build/site/venv/has-site ## build the manual's site in build/site/html; a broken link or anchor is an error
	build/site/venv/bin/python .ci/site_sources.py
	build/site/venv/bin/zensical build --clean --strict

bench: venv ## measure speed and memory for benchmarks/speed.md; run it on an idle machine
	$(BIN)/python -m benchmarks.speed.third_day 50 --partitions 3 --minutes 36
	$(BIN)/python -m benchmarks.speed.third_day
	$(BIN)/python -m benchmarks.speed.fourth_week 7 --partitions 1
	$(BIN)/python -m benchmarks.speed.export --minutes 15
	$(BIN)/python -m benchmarks.speed.export --minutes 15 --hours 648 --partitions 3
	$(BIN)/python -m benchmarks.speed.export 200 --hours 27 --minutes 60
	$(BIN)/python -m benchmarks.speed.export 2 --hours 27 --minutes 5
	$(BIN)/python -m benchmarks.speed.export 2 --hours 27 --minutes 5 --flags 50
	$(BIN)/python -m benchmarks.speed.export 1 --bucket --minutes 10
	$(BIN)/python -m benchmarks.speed.export_age
	$(BIN)/python -m benchmarks.speed.export_growth
	$(BIN)/python -m benchmarks.speed.neighbours 500 --hours 1 --partitions 12
	$(BIN)/python -m benchmarks.speed.closes
	$(BIN)/python -m benchmarks.speed.live 200 2000
	$(BIN)/python -m benchmarks.speed.outages
	$(BIN)/python -m benchmarks.speed.live 2000 --mixed
	$(BIN)/python -m benchmarks.speed.end_to_end --rounds 1 --units 200000
	$(BIN)/python -m benchmarks.speed.soak --units 20000 --hours 240 --minutes 3
	$(BIN)/python -m benchmarks.speed.client_latency 5
	$(BIN)/python -m benchmarks.speed.relay --records 200000
	$(BIN)/python -m benchmarks.speed.importing 200000
	$(BIN)/python -m benchmarks.speed.bad_deploy
	$(BIN)/python -m benchmarks.speed.deployment --events 50000 --minutes 3
	$(BIN)/python -m benchmarks.speed.readout_size 300-users 30000-users
	$(BIN)/python -m benchmarks.speed.repeated_readouts
	$(BIN)/python -m benchmarks.speed.repeated_readouts returning-users --export
	$(BIN)/python -m benchmarks.speed.small_service
	$(BIN)/python -m benchmarks.speed.flag_age --weeks 2 13 --minutes 2
	$(BIN)/python -m benchmarks.speed.many_flags
	$(BIN)/python -m benchmarks.speed.planned_flags

bench-small: venv ## check in a few minutes that the main benchmarks still run; the figures are too small to compare
	$(BIN)/python -m benchmarks.speed.live 200 --minutes 0.5 --partitions 2
	$(BIN)/python -m benchmarks.speed.third_day 2 --minutes 1 --partitions 2
	$(BIN)/python -m benchmarks.speed.fourth_week 1 --days 3
	$(BIN)/python -m benchmarks.speed.export 1 --minutes 0.5 --partitions 2
	$(BIN)/python -m benchmarks.speed.export_age --days 1 2 --partitions 2 --rounds 2
	$(BIN)/python -m benchmarks.speed.export_growth --events 10000 70000
	$(BIN)/python -m benchmarks.speed.neighbours 5 --hours 0.2 --partitions 1 --workers 1 --minutes 1.5
	$(BIN)/python -m benchmarks.speed.end_to_end --rounds 1 --units 5000
	$(BIN)/python -m benchmarks.speed.client_latency 1
	$(BIN)/python -m benchmarks.speed.relay --records 5000
	$(BIN)/python -m benchmarks.speed.importing 5000
	$(BIN)/python -m benchmarks.speed.bad_deploy --records 5000
	$(BIN)/python -m benchmarks.speed.readout_size 300-users
	$(BIN)/python -m benchmarks.speed.repeated_readouts returning-users --scale 0.02 --rounds 1
	$(BIN)/python -m benchmarks.speed.small_service --requests 50 --days 8
	$(BIN)/python -m benchmarks.speed.flag_age --weeks 2 --users 200 --minutes 0.6

broker: venv ## run Apache Kafka at localhost:9092 until Ctrl-C
	$(BIN)/python -m tests.support.kafka.brokers run

lock: venv ## regenerate the locks from pyproject.toml
	$(COMPILE) --upgrade --all-extras pyproject.toml client/pyproject.toml --output-file requirements-dev.txt
	$(COMPILE) --constraint requirements-dev.txt --extra cloud --extra dask --extra delta --extra msk --extra notify --extra registry pyproject.toml --output-file requirements.txt
	printf 'hatchling\nuv\n' | $(COMPILE) --constraint requirements-dev.txt - --output-file requirements-build.txt
	echo zensical | $(COMPILE) --upgrade - --output-file requirements-site.txt
	echo mutmut | $(COMPILE) --upgrade $(addprefix --no-emit-package ,$(SHARED_WITH_MUTMUT)) - --output-file requirements-mutants.txt

compare: venv ## make compare COMMIT=v1.2.2: give that commit and the checkout the same inputs, and list the results that differ
	$(if $(COMMIT),,$(error no commit is named; run: make compare COMMIT=v1.2.2))
	$(BIN)/python -m benchmarks.versions $(COMMIT)

release: venv ## make release VERSION=1.2.3: set the version, record the interface and a lake, build and try the packages
	$(BIN)/python .ci/set_version.py $(VERSION)
	$(MAKE) venv
	RELEASE=1 $(BIN)/pytest tests/public_interface tests/integration/test_json.py tests/readout/test_commands.py -k "keep or stay or saved"
	$(BIN)/python -m tests.stored_lakes $(VERSION)
	$(MAKE) try-dist

dist: venv ## build both wheels and the npm package in dist/; needs Node.js 26
	rm -rf dist client-ts/dist
	$(BUILD_WHEEL) --out-dir dist .
	$(BUILD_WHEEL) --out-dir dist client
	cd client-ts && npm ci --silent && npm pack --silent --pack-destination ../dist

try-dist: dist ## build the packages, then install and use them outside of the checkout
	.ci/try-dist $(or $(VERSION),$$($(BIN)/uv version --short))

# The demo gets only the packages that it needs, with the versions and hashes of the lock.
.venv/has-demo: requirements-build.txt requirements-dev.txt pyproject.toml client/pyproject.toml
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	$(BIN)/python -m pip install --quiet --no-deps --require-hashes --requirement requirements-build.txt
	$(INSTALL) --require-hashes --requirement pyproject.toml --extra demo --constraint requirements-dev.txt
	$(INSTALL) --no-deps --no-build-isolation --editable . --editable client
	@touch $@

.venv/has-dev: .venv/has-demo
	$(INSTALL) --no-deps --require-hashes --requirement requirements-dev.txt
	@touch $@

# mutmut needs a newer click than Faust allows, so only `make mutants` has it on its path.
build/mutmut/has-mutmut: requirements-mutants.txt | venv
	$(INSTALL) --no-deps --require-hashes --target build/mutmut --requirement requirements-mutants.txt
	@touch $@

# The site has an environment of its own, so its generator constrains no dependency of the product.
build/site/venv/has-site: requirements-site.txt
	$(PYTHON) -m venv --clear build/site/venv
	build/site/venv/bin/python -m pip install --quiet --no-compile --no-deps --require-hashes --requirement requirements-site.txt
	@touch $@
