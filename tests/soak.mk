# The long checks, and those that need further software: `make soak NAME=…`. Paths are relative to the repository.

include Makefile

.DEFAULT_GOAL := list
.PHONY: list $(shell $(LIST_TARGETS) tests/soak.mk | awk '{ print $$1 }')

list:
	@echo "Usage: make soak NAME=… [ARGS=…], with one of these names:"
	@$(LIST_TARGETS) tests/soak.mk

.DEFAULT:
	@echo "There is no check named '$@'. Run 'make soak' for the list."; exit 2

exhaustive: setup $(NODE_MODULES) $(SITE_MODULES) ## Both tiers, with five times the examples and seeds, and every cell of each matrix.
	AGENTBOOK_EXHAUSTIVE=1 $(PYTEST) --hypothesis-profile random --timeout 900 $(ARGS)

random-examples: setup ## Run the property tests of both tiers with random examples.
	$(PYTEST) -m hypothesis --hypothesis-profile random $(ARGS)

COUNT ?= 250
PERTURBED ?= 5000
programs: setup ## Crash COUNT generated programs of each kind at every record, and resume PERTURBED with edited code.
	PROGRAMS=$(COUNT) PERTURBED_PROGRAMS=$(PERTURBED) $(PYTEST) --dist load --timeout 0 $(ARGS) \
	  tests/unit/durable/calls/test_perturbed_programs.py tests/unit/durable/calls/test_replay_programs.py

AGENTS ?= 200
differential: setup ## Compare AGENTS generated Pydantic AI agents without Durable, with it, and after each crash.
	GENERATED_AGENTS=$(AGENTS) $(PYTEST) --dist load $(ARGS) tests/unit/adapters/test_pydantic_ai_differential.py

bad-days: setup ## Inject disk, server and network outages under 50 paying runs. Disk outages need root.
	$(MODULE) crash.bad_days $(ARGS)

ROUNDS ?= 10000
races: setup ## Race two writers for one sequence number, ROUNDS times. CLUSTER=1 also kills leaders.
	$(MODULE) crash.races --rounds $(ROUNDS) $(if $(CLUSTER),--cluster) $(ARGS)

KEYS ?= 500
effect-keys: setup ## Race six processes for KEYS effect keys, under kills and stalls. Options: SEED, CLUSTER=1.
	$(MODULE) crash.effect_keys --keys $(KEYS) $(if $(SEED),--seed $(SEED)) $(if $(CLUSTER),--cluster) $(ARGS)

effect-keys-model: ## Model-check the protocol of effect keys, with and without each guard. Needs spin, gcc and 4 GB.
	@command -v spin >/dev/null && command -v gcc >/dev/null || { \
	  echo "This needs the spin model checker and gcc: sudo apt-get install spin gcc"; exit 2; }
	$(PYTHON) tests/model/effect_keys.py $(ARGS)

topology: setup ## Run the documented compose file as plain processes, and kill each in turn under load.
	$(MODULE) crash.topology $(ARGS)

leaks: setup ## Measure the memory, threads, files and consumers that 2,000 runs leave in one book.
	$(MODULE) crash.leaks $(ARGS)

worker-kills: setup ## Kill one of two workers every second, under 200 paying runs.
	$(MODULE) crash.worker_kills $(ARGS)

two-notebooks: setup ## Kill two kernels with equal cells at random. No run may execute the other kernel's code.
	$(MODULE) crash.two_notebooks $(ARGS)

NOTEBOOKS ?= 100
edited-notebooks: setup ## Edit code and data, run, steer and kill at random in NOTEBOOKS notebooks. SEED repeats one.
	EDITED_NOTEBOOKS=$(NOTEBOOKS) SEED=$(SEED) $(PYTEST) --dist load --timeout 600 $(ARGS) tests/crash/test_edited_notebooks.py

PLANS ?= 100
state-histories: setup ## Kill, stall and fork at every call of PLANS generated changes of a run's state. SEED repeats one.
	STATE_HISTORIES=$(PLANS) SEED=$(SEED) $(PYTEST) --dist load --timeout 600 $(ARGS) tests/crash/test_state_histories.py

pydantic-ai-kills: setup ## Kill a Pydantic AI agent 200 times at random, in scripts and on workers.
	$(MODULE) crash.pydantic_ai_kills $(ARGS)

pydantic-ai-examples: setup ## Make seven of Pydantic AI's published examples durable, kill and edit them, and compare the answers.
	$(BIN)/python $(INSTALL) --upgrade --target build/examples logfire ag-ui-protocol
	$(BIN)/python $(INSTALL) --upgrade --target build/examples --no-deps pydantic-ai-examples==2.62.0
	PYTHONPATH="$(CURDIR)/tests:$(CURDIR)/build/examples" $(BIN)/python -m crash.pydantic_ai_examples $(ARGS)

newest: $(UV) ## Run `make test` with the newest versions that pyproject.toml allows.
	$(RESOLVE) --python $(PYTHON) --upgrade --output-file build/newest.lock
	AGENTBOOK_ALL_PARTS=1 $(MAKE) test VENV=build/newest LOCK=build/newest.lock

lowest: $(UV) ## Run `make test` with the lowest versions that pyproject.toml allows.
	$(RESOLVE) --python $(PYTHON) --upgrade --resolution lowest-direct --output-file build/lowest.lock
	AGENTBOOK_ALL_PARTS=1 AGENTBOOK_IGNORE_OUTPUTS=1 $(MAKE) test VENV=build/lowest LOCK=build/lowest.lock

KERNELS ?= 6.17 6.31 7.3
kernels: setup ## Test handles and waiting cells on the older ipykernel versions in KERNELS.
	AGENTBOOK_KERNELS='$(KERNELS)' $(BIN)/python -m pytest $(ARGS) tests/notebook/test_handles.py tests/notebook/test_waiting_cells.py

PORTABLE := $(wildcard tests/unit/base/codec/test_*.py) tests/unit/durable/journal/test_error_locations.py \
	$(patsubst %,tests/live/%.py,jetstream/test_embedded jetstream/test_store crashlab/test_demo book/test_run) \
	tests/crash/test_holders.py tests/notebook/test_kernel_killed.py tests/notebook/test_crashes.py
# The demo uses the platform's default encoding.
portable: setup ## Run the demo and the tests that depend on the platform: processes, locks, files, sockets, kernels.
	$(BIN)/agentbook demo
	PYTHONUTF8=1 $(PYTEST) $(ARGS) $(PORTABLE)

# None of these libraries and front ends is a dependency, so they have their own environments.
LIBRARIES := build/libraries
CREWAI := build/crewai
FRONT_ENDS := build/front_ends
WITH_LIBRARIES := AGENTBOOK_LIBRARIES=1 $(abspath $(LIBRARIES))/$(SCRIPTS)/python
$(LIBRARIES)/.installed $(CREWAI)/.installed $(FRONT_ENDS)/.installed: build/%/.installed: tests/%.lock pyproject.toml | $(UV)
	test -d $(@D) || $(UV) venv --quiet --python $(PYTHON) $(@D)
	$(UV) pip install --quiet --python $(@D) --requirement $< --editable '.[notebook]'
	@touch $@

PIN = $(UV) pip compile pyproject.toml --extra notebook --quiet --no-annotate --universal \
	--python-version 3.11 --custom-compile-command 'make soak NAME=$@'
library-locks: $(UV) ## Pin the environments with other agent libraries. ARGS=--upgrade takes the newest versions.
	$(PIN) tests/libraries.in --extra evals --extra models --extra serve --output-file tests/libraries.lock $(ARGS)
	$(PIN) tests/crewai.in --output-file tests/crewai.lock $(ARGS)

# The libraries use deprecated names, and leave their clients open.
THEIR_WARNINGS := -W ignore::DeprecationWarning -W ignore::ResourceWarning
library-edits: $(LIBRARIES)/.installed ## Kill, rerun and edit an agent of each of twelve libraries in a real kernel.
	$(WITH_LIBRARIES) -m pytest --timeout 600 -k 'not crewai' $(THEIR_WARNINGS) $(ARGS) \
	  tests/notebook/library_edits.py tests/live/adapters/library_tools.py tests/live/adapters/test_journaled_requests.py \
	  tests/live/adapters/test_replayed_streams.py tests/notebook/library_edit_table.py

library-conversations: $(LIBRARIES)/.installed ## Steer, follow up, kill and edit the guide's conversation of each library.
	$(WITH_LIBRARIES) -m pytest --timeout 600 -k 'not crewai' $(THEIR_WARNINGS) $(ARGS) tests/crash/library_conversations.py

crewai: $(CREWAI)/.installed ## Do the same with CrewAI, and test the core with the lowest version of pydantic.
	$(CREWAI)/$(SCRIPTS)/python -m pytest --timeout 600 -k 'crewai or not (library_edits or library_conversations)' $(ARGS) \
	  tests/notebook/library_edits.py tests/crash/library_conversations.py \
	  tests/unit/agents/authoring tests/unit/base/codec tests/live/book/test_run.py

libraries: $(LIBRARIES)/.installed ## Test `journaled` and its pages with LangChain, the Agents SDK, Google ADK, deepagents and the harness.
	AGENTBOOK_EXHAUSTIVE=1 $(WITH_LIBRARIES) -m pytest --timeout 300 $(THEIR_WARNINGS) \
	  -k 'librar or openai or anthropic or lang or sdk or adk or harness or 07_' $(ARGS) \
	  tests/live/adapters/test_any_library.py tests/live/adapters/with_libraries.py tests/live/adapters/test_conformance.py \
	  tests/live/adapters/adk_and_deepagents.py tests/live/adapters/with_harness.py tests/live/adapters/test_steered_loops.py \
	  tests/live/project/test_documented_code.py tests/notebook/recorded_with_libraries.py notebooks/test_examples.py

library-kills: $(LIBRARIES)/.installed ## Kill the loops of these libraries 200 times at random.
	cd tests && $(WITH_LIBRARIES) -m crash.library_kills $(ARGS)

PUBLISHED := $(abspath build/published)
library-examples: $(LIBRARIES)/.installed ## Make a published example of each durable, kill it and compare its requests.
	$(WITH_LIBRARIES) -m pip download --quiet --disable-pip-version-check --no-deps --dest $(PUBLISHED) \
	  --constraint tests/libraries.lock --no-binary anthropic,openai,openai-agents anthropic openai openai-agents
	cd $(PUBLISHED) && for archive in *.tar.gz; do tar xzf $$archive || exit 1; done
	cd tests && PUBLISHED=$(PUBLISHED) $(WITH_LIBRARIES) -m crash.library_examples $(ARGS)

front-end-lock: $(UV) ## Pin the environment with other front ends. ARGS=--upgrade takes the newest versions.
	$(PIN) tests/front_ends.in --output-file tests/front_ends.lock $(ARGS)

front-ends: $(FRONT_ENDS)/.installed ## Run the README's example in Notebook 7, Voilà, marimo, papermill and a terminal.
	$(FRONT_ENDS)/$(SCRIPTS)/python -m pytest --durations 10 $(ARGS) tests/front_ends/with_*.py

# These tools have their own environment, because schemathesis pins another jsonschema-rs.
OPENAPI_TOOLS := build/openapi/$(SCRIPTS)
openapi: setup ## Steer a run with a client generated from /openapi.json, and fuzz each route with EXAMPLES requests.
	$(BIN)/python -m venv build/openapi
	$(OPENAPI_TOOLS)/python $(INSTALL) 'openapi-python-client~=0.29.1' 'schemathesis~=4.32'
	OPENAPI_TOOLS=$(OPENAPI_TOOLS) $(BIN)/python -m pytest -s --timeout 0 $(ARGS) tests/gateway/openapi_tools.py

GO_SOURCES ?= /usr/share/gocode
proofs-interop: setup ## Exchange the proofs of RUNS random runs with Go's implementation. SEED repeats them. Needs Go.
	@command -v go >/dev/null && test -d $(GO_SOURCES)/src/golang.org/x/mod/sumdb || { \
	  echo "This needs Go 1.18 or later and golang.org/x/mod: sudo apt-get install golang-go golang-golang-x-mod-dev"; \
	  echo "Without apt, set GO_SOURCES to a GOPATH that contains src/golang.org/x/mod."; exit 2; }
	GO111MODULE=off GOPATH=$(GO_SOURCES) go build -o build/interop tests/interop/main.go
	INTEROP=build/interop RUNS=$(RUNS) SEED=$(SEED) \
	  $(BIN)/python -m pytest -s --timeout 900 $(ARGS) tests/interop/proofs_with_go.py

promtool: setup ## Check /metrics and the example alert rules. Needs Prometheus.
	@command -v promtool >/dev/null || { \
	  echo "This needs promtool, from Debian's or conda-forge's prometheus: sudo apt-get install prometheus"; exit 2; }
	promtool check rules --lint-fatal docs/operations/alerts.yml
	PROMTOOL=promtool $(BIN)/python -m pytest $(ARGS) tests/gateway/test_metrics.py -k prometheus_format

REAL_MODEL := build/real-model
real-model: setup $(REAL_MODEL)/llama/bin/llama-server $(REAL_MODEL)/smol.gguf ## Test with a real model on the CPU. Needs micromamba, Chromium and 2 GB.
	AGENTBOOK_REQUIRE=browser REAL_MODEL=$(REAL_MODEL) $(BIN)/python -m pytest --timeout 600 $(ARGS) tests/real_model/with_llama_cpp.py

$(REAL_MODEL)/llama/bin/llama-server:
	@command -v micromamba >/dev/null || { \
	  echo "This check installs llama.cpp from conda-forge with micromamba, which is not on the PATH."; \
	  echo "Install micromamba (https://mamba.readthedocs.io), then try again."; exit 2; }
	micromamba create --yes --quiet --prefix $(abspath $(REAL_MODEL))/llama --channel conda-forge 'llama.cpp=*=cpu*'

$(REAL_MODEL)/smol.gguf: tests/real_model/to_gguf.py | $(INSTALLED)
	$(BIN)/python $(INSTALL) --upgrade --target $(REAL_MODEL)/converter gguf huggingface_hub
	HF_HUB_CACHE=$(REAL_MODEL)/downloads PYTHONPATH=$(REAL_MODEL)/converter $(BIN)/python $< HuggingFaceTB/SmolLM2-360M-Instruct $@

SHOTS ?= build/pictures
pictures: setup ## Save screenshots of the card in build/pictures, and update those of the documentation.
	AGENTBOOK_SHOTS=$(SHOTS) $(BIN)/python -m pytest $(ARGS) tests/e2e/card_pictures.py tests/e2e/analyst_pictures.py

recording: setup ## Record the README's animation in JupyterLab.
	$(BIN)/python -m pytest $(ARGS) tests/e2e/first_run_recording.py

analyst-recording: setup ## Write the recorded replies of the tutorial's analyst again.
	$(MODULE) support.analyst_recording
