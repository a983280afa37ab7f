# Runs CI nightly on every supported Python, and the long checks.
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
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: .ci/run
  soak:
    runs-on: ubuntu-latest
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        job:
          - sudo AGENTBOOK_REQUIRE=root "PATH=$PATH" make chaos MINUTES=120
          - sudo AGENTBOOK_REQUIRE=root "PATH=$PATH" make soak NAME=bad-days
          - make chaos MINUTES=20 CLUSTER=1
          - make soak NAME=races
          - make soak NAME=races CLUSTER=1
          - make soak NAME=effect-keys
          - make soak NAME=effect-keys CLUSTER=1
          - sudo apt-get update && sudo apt-get install -y spin && make soak NAME=effect-keys-model
          - make soak NAME=topology
          - make soak NAME=random-examples
          - make soak NAME=programs
          - make soak NAME=differential
          - make soak NAME=state-histories
          - sudo apt-get update && sudo apt-get install -y golang-go golang-golang-x-mod-dev && make soak NAME=proofs-interop
          - make soak NAME=leaks
          - make soak NAME=pydantic-ai-kills
          - make soak NAME=pydantic-ai-examples
          - make guards
          - make soak NAME=kernels
          - make notebooks  # executes every notebook with nbconvert
          # Root can simulate a power cut on a mounted disk image.
          - sudo AGENTBOOK_REQUIRE=root "PATH=$PATH" make soak NAME=exhaustive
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
      - run: make soak NAME=real-model
