# The checks that need no system packages. .ci/run has the complete set, which needs root.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.11", targets: check docs test test-unit }
          - { python: "3.15", targets: test-worker QUICK=1 RETRY=1 }
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Tests extract earlier releases from the history.
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make ${{ matrix.targets }}
