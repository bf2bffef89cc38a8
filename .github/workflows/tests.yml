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
    container: debian:bookworm # the gate takes its servers from Debian's packages
    timeout-minutes: 90
    steps:
      - run: apt-get update && apt-get install -y git procps && git config --global safe.directory '*'
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the gate builds earlier releases
          persist-credentials: false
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
