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
        python: ["3.13", "3.14", "3.15"]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
      - uses: mamba-org/setup-micromamba@v3  # for Colab's version of Python, and for Node
      - run: .ci/run
        env:
          SAMPLE_SEED: ${{ github.run_number }}  # three nights run every case of the sampled matrices
  soak:
    runs-on: ubuntu-latest
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        job:
          - sudo AGENTBOOK_REQUIRE=root "PATH=$PATH" make soak NAME=chaos MINUTES=120
          - make soak NAME=chaos MINUTES=20 CLUSTER=1
          - make soak NAME=chaos MINUTES=10 CLUSTER=1 BLOWS='deploy provider'
          - sudo AGENTBOOK_REQUIRE=root "PATH=$PATH" make soak NAME=outages
          - make soak NAME=races
          - make soak NAME=races CLUSTER=1
          - sudo apt-get update && sudo apt-get install -y spin && make soak NAME=model-check
          - make soak NAME=generated
          - make soak NAME=impatient
          - make soak NAME=endurance
          - sudo apt-get update && sudo apt-get install -y golang-go golang-golang-x-mod-dev prometheus && make soak NAME=interop
          - make guards
          - make test ARGS=tests/tools/bench  # checks that the benchmarks still run
          - make notebooks  # executes every notebook with nbconvert
          # Root can simulate a power cut on a mounted disk image.
          - sudo AGENTBOOK_REQUIRE=root "PATH=$PATH" make soak NAME=exhaustive
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v7
        with:
          node-version: "26"
      - run: ${{ matrix.job }}
  real-model:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3
      - run: make soak NAME=real-model
