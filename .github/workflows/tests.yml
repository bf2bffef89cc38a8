name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: true

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 95
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the gate builds earlier releases
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: sudo apt-get update && sudo apt-get install -y clang libclang-rt-dev postgresql pgbouncer
      - run: .ci/run

  nox:
    name: ${{ matrix.session }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.10", session: tests-3.10 }
          - { python: "3.11", session: tests-3.11 }
          - { python: "3.12", session: tests-3.12 }
          - { python: "3.13", session: tests-3.13 }
          - { python: "3.14", session: tests-3.14 }
          - { python: "3.14t", session: free_threaded }
          - { python: "3.10", session: lowest }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: pipx run nox -s ${{ matrix.session }}
