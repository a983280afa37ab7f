# The long checks, and those that need further software: `make soak NAME=…`. Paths are relative to the repository.

include Makefile

.DEFAULT_GOAL := list
.PHONY: list $(shell $(LIST_TARGETS) tests/soak/soak.mk | awk '{ print $$1 }')

list:
	@echo "Usage: make soak NAME=… [ARGS=…], with one of these names:"
	@$(LIST_TARGETS) tests/soak/soak.mk

.DEFAULT:
	@echo "There is no check named '$@'. Run 'make soak' for the list."; exit 2

# CrewAI runs on no newer Python, and the lowest dependencies have no wheels for one.
OLDEST_PYTHON ?= python3.13

# None of these libraries and front ends is a dependency, so they have their own environments.
LIBRARIES := build/libraries
CREWAI := build/crewai
FRONT_ENDS := build/front_ends
WITH_LIBRARIES := AGENTBOOK_LIBRARIES=1 PYTHONPATH="$(CURDIR)/tests" $(abspath $(LIBRARIES))/$(SCRIPTS)/python -m
$(LIBRARIES)/.installed $(CREWAI)/.installed $(FRONT_ENDS)/.installed: build/%/.installed: $(ENVIRONMENTS)/%.lock pyproject.toml | $(UV)
	test -d $(@D) || $(UV) venv --quiet --python $(if $(filter crewai,$*),$(OLDEST_PYTHON),$(PYTHON)) $(@D)
	$(INSTALL) $(@D) --requirement $< --editable '.[notebook]'
	@touch $@

# Checks the private names of the libraries that only one of these environments has.
PRIVATE_NAMES = AGENTBOOK_REQUIRE=$(1) build/$(1)/$(SCRIPTS)/python -m pytest -k 'of_a_soak and $(1)' -W ignore \
  tests/unit/test_private_names.py

# For tests that repeat their work many times. It is still below `NEVER` (tests/support/deadlines.py).
LONG_LIMIT := PYTEST_TIMEOUT=3000
SEEDED := $(if $(SEED),--seed $(SEED))
CLUSTERED := $(if $(CLUSTER),--cluster)

exhaustive: setup $(NODE_MODULES) $(SITE_MODULES) ## Run both tiers with every case, and five times the examples, which are random.
	AGENTBOOK_EXHAUSTIVE=1 $(LONG_LIMIT) $(PYTEST) --hypothesis-profile random $(ARGS)

PROGRAMS ?= 250
PERTURBED_PROGRAMS ?= 5000
GENERATED_AGENTS ?= 200
EDITED_NOTEBOOKS ?= 100
STATE_HISTORIES ?= 100
COUNTS := $(foreach name,PROGRAMS PERTURBED_PROGRAMS GENERATED_AGENTS EDITED_NOTEBOOKS STATE_HISTORIES,$(name)=$($(name)))
generated: setup ## Crash and edit thousands of generated programs, agents, notebooks and states. SEED repeats one.
	$(COUNTS) $(LONG_LIMIT) $(PYTEST) --dist load $(ARGS) \
	  tests/unit/durable/calls/test_perturbed_programs.py tests/unit/durable/calls/test_replay_programs.py \
	  tests/unit/adapters/test_pydantic_ai_differential.py tests/crash/test_edited_notebooks.py tests/crash/test_state_histories.py

MINUTES ?= 10
chaos: setup ## Kill, stall and deploy workers, and fail servers and the provider. Options: MINUTES, RUNS, PACE, SEED, CLUSTER=1, BLOWS='deploy provider'.
	$(MODULE) soak.faults.chaos --minutes $(MINUTES) $(if $(RUNS),--runs $(RUNS)) $(if $(PACE),--pace $(PACE)) \
	  $(if $(BLOWS),--blows $(BLOWS) --bad-days) $(SEEDED) $(CLUSTERED) $(ARGS)

ACTIONS ?= 500
impatient: setup ## Play an impatient user in JupyterLab, for ACTIONS actions. SEED is the first seed. Needs Chromium.
	AGENTBOOK_REQUIRE=browser $(MODULE) soak.impatient --actions $(ACTIONS) $(SEEDED) $(ARGS)

ROUNDS ?= 10000
KEYS ?= 500
races: setup ## Race for ROUNDS sequence numbers and KEYS effect keys. Options: CLUSTER=1, and SEED for the keys.
	$(MODULE) soak.faults.races --rounds $(ROUNDS) $(CLUSTERED)
	$(MODULE) soak.faults.effect_keys --keys $(KEYS) $(SEEDED) $(CLUSTERED) $(ARGS)

model-check: ## Model-check the protocol of effect keys, with and without each guard. Needs spin, gcc and 4 GB.
	@command -v spin >/dev/null && command -v gcc >/dev/null || { \
	  echo "This needs the spin model checker and gcc: sudo apt-get install spin gcc"; exit 2; }
	$(PYTHON) tests/soak/faults/effect_keys_model.py $(ARGS)

outages: setup ## Fail disks (as root), servers and networks under load, and then each process of the documented compose file.
	$(MODULE) soak.faults.bad_days $(ARGS)
	$(MODULE) soak.faults.topology

KILLED := $(if $(KILLS),--kills $(KILLS))
endurance: setup $(LIBRARIES)/.installed ## Kill workers, kernels and other libraries' agents, KILLS times each, and look for leaks after RUNS runs.
	$(MODULE) soak.faults.worker_kills $(KILLED)
	$(MODULE) soak.faults.two_notebooks $(KILLED)
	$(MODULE) soak.faults.pydantic_ai_kills $(KILLED) $(SEEDED)
	$(WITH_LIBRARIES) soak.faults.library_kills $(KILLED) $(SEEDED)
	$(MODULE) soak.faults.leaks $(if $(RUNS),--runs $(RUNS))

KERNELS ?= 6.17 6.31 7.3
WITH_DEPENDENCIES := tests/unit tests/live tests/notebook tests/crash/test_matrix.py tests/browser/test_journey.py notebooks
versions: setup ## Test with the ipykernel versions in KERNELS, and the newest and the lowest dependencies that pyproject.toml allows.
	AGENTBOOK_KERNELS='$(KERNELS)' $(PYTEST) $(ARGS) tests/notebook/test_handles.py tests/notebook/test_waiting_cells.py
	$(RESOLVE) --extra test --python $(PYTHON) --upgrade --output-file build/newest.lock
	$(MAKE) test VENV=build/newest LOCK=build/newest.lock ARGS="$(ARGS) $(WITH_DEPENDENCIES)"
	$(RESOLVE) --extra test --python $(OLDEST_PYTHON) --upgrade --resolution lowest-direct --output-file build/lowest.lock
	AGENTBOOK_IGNORE_OUTPUTS=1 $(MAKE) test PYTHON=$(OLDEST_PYTHON) VENV=build/lowest LOCK=build/lowest.lock ARGS="$(ARGS) $(WITH_DEPENDENCIES)"

PORTABLE := $(wildcard tests/unit/base/codec/test_*.py) tests/unit/durable/journal/test_error_locations.py \
	$(patsubst %,tests/live/%.py,jetstream/test_embedded jetstream/test_store crashlab/test_demo book/test_run) \
	tests/crash/test_holders.py tests/notebook/test_kernel_killed.py tests/notebook/test_crashes.py
# The demo uses the platform's default encoding.
portable: setup ## Run the demo and the tests that depend on the platform: processes, locks, files, sockets, kernels.
	$(BIN)/agentbook demo
	PYTHONUTF8=1 $(PYTEST) $(ARGS) $(PORTABLE)

# The libraries use deprecated names, and leave their clients open.
THEIR_WARNINGS := -W ignore::DeprecationWarning -W ignore::ResourceWarning
# CrewAI's environment has the lowest version of pydantic, so it also tests the core.
libraries: $(LIBRARIES)/.installed $(CREWAI)/.installed ## Run, steer, kill and edit the agents of other libraries, and execute their pages.
	$(call PRIVATE_NAMES,libraries)
	$(call PRIVATE_NAMES,crewai)
	$(WITH_LIBRARIES) pytest -k 'not crewai' $(THEIR_WARNINGS) $(ARGS) \
	  tests/soak/libraries tests/live/adapters/test_journaled_requests.py tests/live/adapters/test_replayed_streams.py
	AGENTBOOK_EXHAUSTIVE=1 $(WITH_LIBRARIES) pytest -k 'librar or openai or anthropic or lang or sdk or adk or harness or 07_' \
	  $(THEIR_WARNINGS) $(ARGS) tests/live/adapters/test_any_library.py tests/live/adapters/test_conformance.py \
	  tests/live/adapters/test_steered_loops.py tests/live/project/test_documented_code.py notebooks/test_examples.py
	$(CREWAI)/$(SCRIPTS)/python -m pytest -k 'crewai or not soak' $(ARGS) \
	  tests/soak/libraries/test_edits.py tests/soak/libraries/test_conversations.py \
	  tests/unit/agents/authoring tests/unit/base/codec tests/live/book/test_run.py

PUBLISHED := $(abspath build/published)
examples: setup $(LIBRARIES)/.installed ## Make the published examples of other libraries durable, kill them, and compare their requests.
	$(INSTALL) $(VENV) --upgrade --target build/examples logfire ag-ui-protocol
	$(INSTALL) $(VENV) --upgrade --target build/examples --no-deps pydantic-ai-examples==2.62.0
	PYTHONPATH="$(CURDIR)/tests:$(CURDIR)/build/examples" $(BIN)/python -m soak.libraries.pydantic_ai_examples $(ARGS)
	$(WITH_LIBRARIES) pip download --quiet --disable-pip-version-check --no-deps --dest $(PUBLISHED) \
	  --constraint $(ENVIRONMENTS)/libraries.lock --no-binary anthropic,openai,openai-agents anthropic openai openai-agents
	cd $(PUBLISHED) && for archive in *.tar.gz; do tar xzf $$archive || exit 1; done
	PUBLISHED=$(PUBLISHED) $(WITH_LIBRARIES) soak.libraries.examples

TRAFFIC := build/traffic
RECORDINGS ?= $(TRAFFIC)/recordings
traffic: setup $(RECORDINGS) ## Give real providers' recorded replies to plain and started agents. Options: SEED for the cuts, RECORDINGS.
	$(INSTALL) $(VENV) --upgrade --target $(TRAFFIC)/clients --constraint $(LOCK) groq mistralai
	RECORDINGS=$(RECORDINGS) PYTHONPATH="$(CURDIR)/$(TRAFFIC)/clients" $(PYTEST) --dist load -W ignore $(ARGS) tests/soak/traffic

# Later source distributions have no recordings.
$(TRAFFIC)/recordings: | $(INSTALLED)
	$(BIN)/python -m pip download --quiet --disable-pip-version-check --no-deps --no-binary pydantic-ai --dest $@.tmp pydantic-ai==1.24.0
	tar xzf $@.tmp/*.tar.gz --directory $@.tmp
	mv $@.tmp $@

front-ends: $(FRONT_ENDS)/.installed ## Run a refund agent in Notebook 7, Voilà, marimo, papermill and a terminal.
	$(call PRIVATE_NAMES,front_ends)
	$(FRONT_ENDS)/$(SCRIPTS)/python -m pytest --durations 10 $(ARGS) tests/soak/front_ends

GO_SOURCES ?= /usr/share/gocode
# The OpenAPI tools have their own environment, because schemathesis pins another jsonschema-rs.
interop: setup ## Check proofs with Go, metrics with promtool, and the API with a generated client and a fuzzer. Options: RUNS, SEED, EXAMPLES.
	@command -v go >/dev/null && command -v promtool >/dev/null && test -d $(GO_SOURCES)/src/golang.org/x/mod/sumdb || { \
	  echo "This needs Go 1.18 or later, golang.org/x/mod and promtool: sudo apt-get install golang-go golang-golang-x-mod-dev prometheus"; \
	  echo "Without apt, set GO_SOURCES to a GOPATH that contains src/golang.org/x/mod."; exit 2; }
	GO111MODULE=off GOPATH=$(GO_SOURCES) go build -o build/interop tests/soak/interop/main.go
	$(UV) venv --quiet --allow-existing --python $(VENV) build/openapi
	$(INSTALL) build/openapi 'openapi-python-client~=0.29.1' 'schemathesis~=4.32'
	promtool check rules --lint-fatal docs/operations/alerts.yml
	INTEROP=build/interop OPENAPI_TOOLS=build/openapi/$(SCRIPTS) PROMTOOL=promtool $(LONG_LIMIT) \
	  $(BIN)/python -m pytest -s $(ARGS) tests/soak/interop tests/live/gateway/test_metrics.py

REAL_MODEL := build/real-model
real-model: setup $(REAL_MODEL)/llama/bin/llama-server $(REAL_MODEL)/smol.gguf ## Test with a real model on the CPU. Needs micromamba, Chromium and 2 GB.
	AGENTBOOK_REQUIRE=browser REAL_MODEL=$(REAL_MODEL) $(BIN)/python -m pytest $(ARGS) tests/soak/real_model

$(REAL_MODEL)/llama/bin/llama-server:
	@command -v micromamba >/dev/null || { \
	  echo "This check installs llama.cpp from conda-forge with micromamba, which is not on the PATH."; \
	  echo "Install micromamba (https://mamba.readthedocs.io), then try again."; exit 2; }
	micromamba create --yes --quiet --prefix $(abspath $(REAL_MODEL))/llama --channel conda-forge 'llama.cpp=*=cpu*'

$(REAL_MODEL)/smol.gguf: tests/soak/real_model/to_gguf.py | $(INSTALLED)
	$(INSTALL) $(VENV) --upgrade --target $(REAL_MODEL)/converter gguf huggingface_hub
	HF_HUB_CACHE=$(REAL_MODEL)/downloads PYTHONPATH=$(REAL_MODEL)/converter $(BIN)/python $< HuggingFaceTB/SmolLM2-360M-Instruct $@
