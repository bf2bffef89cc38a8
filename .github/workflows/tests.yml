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
          - { python: "3.10", session: py310 }
          - { python: "3.12", session: py312 }
          - { python: "3.13", session: py313 }
          - { python: "3.14", session: py314 }
          - { python: "3.14t", session: py314t }
          - { python: "3.10", session: lowest }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: pipx run nox -s ${{ matrix.session }}

  arm:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: pipx run nox -s py313

  # Other tests look at processes with the tools of Linux and glibc, so these two jobs run only a part.
  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12" # it lacks os.waitid
      - run: pip install '.[test]'
      - run: python examples/count_words.py README.md docs/guide/*.md
      - run: quorate up -- quorate lock job -- true
      - run: pytest -n auto tests/package/test_system.py tests/ring tests/storage tests/recipes

  musl:
    runs-on: ubuntu-24.04
    container: python:3.13-alpine
    timeout-minutes: 45
    steps:
      - run: apk add g++ git
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: pip install '.[test]'
      - run: python examples/count_words.py README.md docs/guide/*.md
      - run: quorate up -- quorate lock job -- true
      - run: pytest -n auto tests/package/test_system.py tests/ring tests/storage tests/recipes
