# The other workflows use the lock file. This one tests the versions that users may have: the newest and the lowest
# allowed dependencies, and the newest versions of other agent libraries and front ends.
name: weekly
on:
  schedule:
    - cron: "41 4 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  soak:
    runs-on: ubuntu-latest
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        name: [versions, libraries, examples, traffic, front-ends]
    env:
      AGENTBOOK_REQUIRE: browser,node
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.13"  # for CrewAI and the lowest dependencies; the next step sets the default
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v7
        with:
          node-version: "26"
      - run: make lock ARGS=--upgrade
      - run: make soak NAME=${{ matrix.name }}
