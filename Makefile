# One command per job; a change must pass `make test` (CONTRIBUTING.md).

VENV ?= .venv
PYTHON ?= $(shell sh .ci/optimized-python python3 $(abspath $(VENV))/interpreter)
# Extra pytest arguments, for example: make test ARGS='-x -k fence'
ARGS ?=

BIN := $(VENV)/$(if $(filter Windows_NT,$(OS)),Scripts,bin)
INSTALLED := $(VENV)/.installed
SUITE := $(wildcard tests notebooks)

LEFT_OUT := --ExecutePreprocessor.store_widget_state=False --ExecutePreprocessor.record_timing=False \
	--ClearMetadataPreprocessor.enabled=True --ClearMetadataPreprocessor.clear_cell_metadata=False \
	--ClearMetadataPreprocessor.preserve_nb_metadata_mask=kernelspec
# Four workers for two cores, because tests often wait for processes. A file's tests share servers, so they stay together.
# tests/conftest.py orders the files. xdist's own order, by number of tests, would start the slowest ones last.
WORKERS ?= 4
PYTEST = $(BIN)/python -m pytest -p tests.plugins.shares -n $(WORKERS) --dist loadfile --no-loadscope-reorder

# pyright needs node. If it is missing, install it from a wheel (200 MB), so that only the package index is required.
NODE := $(if $(shell command -v node 2>/dev/null),,'pyright[nodejs]')
# Disables pyright's online check for updates.
export PYRIGHT_PYTHON_IGNORE_WARNINGS := 1
# The tests start hundreds of processes. Without cached bytecode, each would spend half a second compiling.
unexport PYTHONDONTWRITEBYTECODE
export AGENTBOOK_MAKE_STARTED := $(shell date +%s)

.PHONY: setup lint types arrows widget-tests unit quick test suite exhaustive portable notebooks notebooks-twice notebooks-update docs e2e conformance-newest openapi proofs-interop promtool real-model pictures crash bridge-matrix programs differential bad-days chaos races topology leaks worker-kills two-notebooks pydantic-ai-kills pydantic-ai-examples guards bench bench-quick bench-quick-ratios bench-peers demo lab libraries library-kills library-examples

setup: $(INSTALLED)

# Python compiles a module at its first import, and most of the installed modules are never imported.
# The pip that comes with Python 3.11 takes twice as long as a current one.
$(INSTALLED): pyproject.toml
	$(if $(wildcard $(BIN)/python*),,$(PYTHON) -m venv $(VENV))
	$(BIN)/python -m pip install --quiet --disable-pip-version-check 'pip>=26'
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --editable '.[test]' $(NODE)
	@touch $@

lint: setup
	$(BIN)/ruff check .
	$(BIN)/ruff format --check agentbook

types: setup
	$(BIN)/pyright --pythonpath $(BIN)/python

arrows: setup
	$(BIN)/lint-imports --no-logo

widget-tests:
	@$(NODE_TESTS)

# Unit tests never wait, so more workers than cores would only repeat the imports.
unit: WORKERS = 2
unit: setup
	$(PYTEST) $(ARGS) tests/unit

IN_PARALLEL := --no-print-directory --jobs 2
quick: lint
	@$(MAKE) $(IN_PARALLEL) types arrows unit

# pyright uses one core for minutes, so it runs beside the tests. It ends first: pytest's summary is the last line.
test: lint
	@$(MAKE) $(IN_PARALLEL) arrows widget-tests types suite

# In a fresh clone, one process compiles the tests and what they import. Otherwise every worker would.
suite: setup
	@test -d tests/live/__pycache__ || $(BIN)/python -m pytest --collect-only $(SUITE) >/dev/null || true
	$(PYTEST) $(ARGS) $(SUITE)

# The same tests with every repetition (tests/repetitions.py), and those marked `exhaustive`.
exhaustive: setup
	AGENTBOOK_EXHAUSTIVE=1 $(PYTEST) $(ARGS) $(SUITE)

# The platform-dependent tests: processes, locks, files, sockets, kernels. The demo uses the platform's default encoding.
PORTABLE := $(wildcard tests/unit/codec/test_*.py) tests/unit/journal/test_error_locations.py \
	$(patsubst %,tests/live/%.py,jetstream/test_embedded jetstream/test_store test_demo book/test_run) \
	tests/crash/test_holders.py tests/notebook/test_kernel_killed.py tests/notebook/test_crashes.py
portable: demo
	PYTHONUTF8=1 $(PYTEST) $(ARGS) $(PORTABLE)

notebooks: setup
	$(PYTEST) $(ARGS) notebooks

# One process, so that the notebooks share a folder and keep their order.
notebooks-twice: setup
	NOTEBOOK_ROUNDS=2 $(BIN)/python -m pytest $(ARGS) notebooks

# Executes the notebooks and saves their outputs. Omits volatile metadata, and the widget state, with which nbconvert
# would show widgets instead of their static copies.
notebooks-update: setup
	for notebook in notebooks/*.ipynb; do \
	  store=$$(mktemp -d) && AGENTBOOK_DIR=$$store/store AGENTBOOK_SERVER_GRACE=1 $(BIN)/python -m nbconvert \
	    --to notebook --inplace --execute $(LEFT_OUT) $$notebook && rm -rf $$store || exit 1; \
	done

# The documentation site: open build/docs/index.html.
docs: setup
	$(BIN)/python -m sphinx --conf-dir docs --doctree-dir build/doctrees --fresh-env --fail-on-warning --quiet . build/docs

# Also downloads and tests older ipykernel versions.
e2e: setup
	AGENTBOOK_KERNELS=$${AGENTBOOK_KERNELS:-6.31 7.3} $(PYTEST) $(ARGS) tests/e2e tests/notebook/test_handles.py

# Tests the newest Pydantic AI in a separate environment. The main suite uses the pinned version.
conformance-newest: setup
	$(BIN)/python -m venv build/newest
	build/newest/$(notdir $(BIN))/python -m pip install --quiet --disable-pip-version-check --upgrade --editable '.[models]' \
	  pydantic-ai-slim fastmcp pytest pytest-timeout pytest-xdist hypothesis
	build/newest/$(notdir $(BIN))/python -m pytest $(ARGS) $(patsubst %,tests/live/adapters/test_pydantic_ai_%.py,conformance durable)

# A generated client and a fuzzer, in a separate environment because schemathesis pins another jsonschema-rs.
OPENAPI_TOOLS := build/openapi/$(notdir $(BIN))
openapi: setup
	$(BIN)/python -m venv build/openapi
	$(OPENAPI_TOOLS)/python -m pip install --quiet --disable-pip-version-check 'openapi-python-client~=0.29.1' 'schemathesis~=4.32'
	OPENAPI_TOOLS=$(OPENAPI_TOOLS) $(BIN)/python -m pytest -s --timeout 0 $(ARGS) tests/gateway/openapi_tools.py

# Go's sumdb packages verify our proofs of RUNS random runs (default 100), and we verify theirs. SEED repeats the runs.
GO_SOURCES ?= /usr/share/gocode
proofs-interop: setup
	@command -v go >/dev/null && test -d $(GO_SOURCES)/src/golang.org/x/mod/sumdb || { \
	  echo "This needs Go 1.18 or later and golang.org/x/mod: sudo apt-get install golang-go golang-golang-x-mod-dev"; \
	  echo "Without apt, set GO_SOURCES to a GOPATH that contains src/golang.org/x/mod."; exit 2; }
	GO111MODULE=off GOPATH=$(GO_SOURCES) go build -o build/interop tests/interop/main.go
	INTEROP=build/interop RUNS=$(filter-out 0,$(RUNS)) SEED=$(SEED) \
	  $(BIN)/python -m pytest -s --timeout 900 $(ARGS) tests/interop/proofs_with_go.py

# Prometheus checks the output of /metrics and the example alert rules.
promtool: setup
	@command -v promtool >/dev/null || { \
	  echo "This needs promtool, from Debian's or conda-forge's prometheus: sudo apt-get install prometheus"; exit 2; }
	promtool check rules --lint-fatal docs/operations/alerts.yml
	PROMTOOL=promtool $(BIN)/python -m pytest $(ARGS) tests/gateway/test_metrics.py -k prometheus_format

# Tests with a real language model on the CPU, without a key. The first run stores about 2 GB in build/real-model.
REAL_MODEL := build/real-model
real-model: setup $(REAL_MODEL)/llama/bin/llama-server $(REAL_MODEL)/smol.gguf
	REAL_MODEL=$(REAL_MODEL) $(BIN)/python -m pytest --timeout 600 $(ARGS) tests/real_model/with_llama_cpp.py

$(REAL_MODEL)/llama/bin/llama-server:
	@command -v micromamba >/dev/null || { \
	  echo "make real-model installs llama.cpp from conda-forge with micromamba, which is not on the PATH."; \
	  echo "Install micromamba (https://mamba.readthedocs.io), then run make real-model again."; exit 2; }
	micromamba create --yes --quiet --prefix $(abspath $(REAL_MODEL))/llama --channel conda-forge 'llama.cpp=*=cpu*'

$(REAL_MODEL)/smol.gguf: tests/real_model/to_gguf.py | $(INSTALLED)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --upgrade --target $(REAL_MODEL)/converter gguf huggingface_hub
	HF_HUB_CACHE=$(REAL_MODEL)/downloads PYTHONPATH=$(REAL_MODEL)/converter $(BIN)/python $< HuggingFaceTB/SmolLM2-360M-Instruct $@

# Screenshots of the card in each state, width and theme (in SHOTS), and the README's images (in .github).
SHOTS ?= build/pictures
pictures: setup
	AGENTBOOK_SHOTS=$(SHOTS) $(BIN)/python -m pytest $(ARGS) tests/e2e/card_pictures.py tests/e2e/both_agents_pictures.py

crash: setup
	$(PYTEST) $(ARGS) tests/crash

# Kills the JavaScript worker and its gateway at every failpoint; the main suite samples a few. Requires node.
bridge-matrix: setup
	AGENTBOOK_WHOLE_MATRIX=1 AGENTBOOK_REQUIRE=node $(BIN)/python -m pytest --timeout 300 $(ARGS) tests/crash/test_bridge.py

# More generated programs than in the main suite: COUNT of each kind are killed at every record, and PERTURBED in total
# are resumed with modified code.
COUNT ?= 250
PERTURBED ?= 5000
programs: setup
	PROGRAMS=$(COUNT) PERTURBED_PROGRAMS=$(PERTURBED) $(PYTEST) --dist load --timeout 0 $(ARGS) \
		tests/unit/durable/test_perturbed_programs.py tests/unit/durable/test_replay_programs.py

# AGENTS generated Pydantic AI agents, each run without Durable, with it, and after a crash at each record.
AGENTS ?= 200
differential: setup
	GENERATED_AGENTS=$(AGENTS) $(PYTEST) --dist load $(ARGS) tests/unit/adapters/test_pydantic_ai_differential.py

# Disk, server and network outages during 50 runs that make payments. ARGS filters by name. Disk outages require root.
bad-days: setup
	cd tests && ../$(BIN)/python -m crash.bad_days $(ARGS)

# A long chaos test, including outages. SEED reproduces a schedule; PACE is the approximate number of runs per minute;
# CLUSTER=1 is three servers and three replicas.
PACE ?= 0
SEED ?=
RUNS ?= 0
MINUTES ?= 10
CLUSTER ?=
chaos: setup
	cd tests && ../$(BIN)/python -m crash.chaos --runs $(RUNS) --minutes $(MINUTES) --pace $(PACE) \
	  $(if $(SEED),--seed $(SEED)) $(if $(CLUSTER),--cluster) $(ARGS)

# Two writers race on one compare-and-swap, ROUNDS times. With CLUSTER=1, leaders fail continuously.
ROUNDS ?= 10000
races: setup
	cd tests && ../$(BIN)/python -m crash.races --rounds $(ROUNDS) $(if $(CLUSTER),--cluster) $(ARGS)

# The services of docs/operations/service/compose.yaml as plain processes. Each is killed in turn, under load.
topology: setup
	cd tests && ../$(BIN)/python -m crash.topology $(ARGS)

# Checks for leaks after 2,000 runs in one book: memory, threads, files, consumers, subscriptions.
leaks: setup
	cd tests && ../$(BIN)/python -m crash.leaks $(ARGS)

worker-kills: setup
	cd tests && ../$(BIN)/python -m crash.worker_kills $(ARGS)

two-notebooks: setup
	cd tests && ../$(BIN)/python -m crash.two_notebooks $(ARGS)

pydantic-ai-kills: setup
	cd tests && ../$(BIN)/python -m crash.pydantic_ai_kills $(ARGS)

# Installs five Pydantic AI examples and their two dependencies in a separate folder. ARGS filters by name.
pydantic-ai-examples: setup
	$(BIN)/python -m pip install --quiet --upgrade --target build/examples logfire ag-ui-protocol
	$(BIN)/python -m pip install --quiet --upgrade --target build/examples --no-deps pydantic-ai-examples==2.62.0
	cd tests && PYTHONPATH=../build/examples ../$(BIN)/python -m crash.pydantic_ai_examples $(ARGS)

# The newest LangChain, LangGraph, Agents SDK and clients, in a separate environment: none of them is a dependency.
LIBRARIES := build/libraries
WITH_LIBRARIES := AGENTBOOK_LIBRARIES=1 $(abspath $(LIBRARIES))/$(notdir $(BIN))/python
$(LIBRARIES)/.installed: pyproject.toml | $(INSTALLED)
	$(BIN)/python -m venv $(LIBRARIES)
	$(WITH_LIBRARIES) -m pip install --quiet --disable-pip-version-check --upgrade --editable '.[models,notebook,serve]' \
	  anthropic langchain langchain-anthropic langchain-openai langgraph langgraph-checkpoint-sqlite openai openai-agents \
	  hypothesis nbval pytest pytest-timeout
	@touch $@

# The conformance suite, the tests of `journaled`, the how-to pages and the notebook, with these libraries.
libraries: $(LIBRARIES)/.installed
	AGENTBOOK_EXHAUSTIVE=1 $(WITH_LIBRARIES) -m pytest --timeout 300 -k 'librar or openai or anthropic or lang or sdk or 07_' $(ARGS) \
	  tests/live/adapters/test_any_library.py tests/live/adapters/with_libraries.py tests/live/adapters/test_conformance.py \
	  tests/live/project/test_documented_code.py notebooks/test_examples.py

library-kills: $(LIBRARIES)/.installed
	cd tests && $(WITH_LIBRARIES) -m crash.library_kills $(ARGS)

# Downloads the source distributions that hold the published examples. ARGS filters by name.
PUBLISHED := $(abspath build/published)
library-examples: $(LIBRARIES)/.installed
	$(WITH_LIBRARIES) -m pip download --quiet --disable-pip-version-check --no-deps --dest $(PUBLISHED) \
	  --no-binary anthropic,openai,openai-agents anthropic openai openai-agents
	cd $(PUBLISHED) && for archive in *.tar.gz; do tar xzf $$archive || exit 1; done
	cd tests && PUBLISHED=$(PUBLISHED) $(WITH_LIBRARIES) -m crash.library_examples $(ARGS)

# Mutation test: removes each guard from a copy of the package, and checks that its test fails. ARGS filters by name.
guards: setup
	cd tests && AGENTBOOK_EXHAUSTIVE=1 ../$(BIN)/python -m guards $(ARGS)

# Alternates between agentbook and the floor, the minimal cost of the design. ARGS are workloads (tests/bench/README.md).
bench: setup
	cd tests && ../$(BIN)/python -m bench $(ARGS)

bench-quick: setup
	cd tests && ../$(BIN)/python -m bench --quick $(ARGS)

# Prints one line of JSON, and exits with 1 if an unsafe step costs more than 1.35 times the floor's, or a safe one more than 0.8.
bench-quick-ratios: setup
	@cd tests && ../$(BIN)/python -m bench --quick --ratios $(ARGS)

# Other durable-execution libraries and their servers, in a separate environment. Restate's server requires npm.
PEERS := build/peers
$(PEERS)/.installed: tests/bench/libraries/requirements.txt tests/bench/libraries/constraints.txt | $(INSTALLED)
	$(BIN)/python -m venv $(PEERS)
	$(PEERS)/bin/python -m pip install --quiet --disable-pip-version-check --requirement $< --constraint $(word 2,$^)
	npm install --prefix $(PEERS) --ignore-scripts --no-audit --no-fund --silent @restatedev/restate-server@1.7.12
	@touch $@

# Prints the comparison table of tests/bench/README.md. ARGS selects workloads and rows: ARGS='w1 --only agentbook,dbos'.
bench-peers: setup $(PEERS)/.installed
	cd tests && ../$(BIN)/python -m bench.compare $(ARGS)

demo: setup
	$(BIN)/agentbook demo

lab: setup
	$(BIN)/agentbook lab

# The widgets' own tests need node and npm, which a Python machine may lack.
ifneq ($(wildcard widgets/package.json),)
define NODE_TESTS
if command -v npm >/dev/null; then \
  cd widgets && { test node_modules -nt package-lock.json || npm ci --no-audit --no-fund; } && npm test --silent; \
else \
  echo "widgets: tests skipped, because node is not installed"; \
  case ",$$AGENTBOOK_REQUIRE," in *,node,*) exit 1;; esac; \
fi
endef
endif
