# Runs CI nightly on every supported Python, against the newest dependencies.
name: nightly
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13"]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: .ci/run
  destroy:
    runs-on: ubuntu-latest
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        job:
          - sudo AGENTBOOK_REQUIRE=root "PATH=$PATH" make chaos MINUTES=120
          - sudo AGENTBOOK_REQUIRE=root "PATH=$PATH" make bad-days
          - make chaos MINUTES=20 CLUSTER=1
          - make races
          - make races CLUSTER=1
          - make topology
          - make bridge-matrix
          - make exhaustive
          - make programs
          - make differential
          - sudo apt-get update && sudo apt-get install -y golang-go golang-golang-x-mod-dev && make proofs-interop
          - make leaks
          - make pydantic-ai-kills pydantic-ai-examples
          - make guards
          - make e2e
          - make notebooks-update  # executes every notebook with nbconvert
          # Crashes at every write, and simulates a power cut on a mounted disk image.
          - sudo AGENTBOOK_SWEEP_EVERY=1 AGENTBOOK_REQUIRE=root "PATH=$PATH" make crash
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: ${{ matrix.job }}
  real-model:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2
      - run: make real-model
