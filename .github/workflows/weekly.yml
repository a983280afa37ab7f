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
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        name: [newest, lowest, crewai, libraries, library-edits, library-conversations, library-kills, library-examples, front-ends]
    env:
      AGENTBOOK_REQUIRE: browser,node
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: make soak NAME=library-locks ARGS=--upgrade
        if: startsWith(matrix.name, 'librar') || matrix.name == 'crewai'
      - run: make soak NAME=front-end-lock ARGS=--upgrade
        if: matrix.name == 'front-ends'
      - run: make soak NAME=${{ matrix.name }}
