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
      - run: apt-get update && apt-get install -y bzip2 ca-certificates git procps && git config --global safe.directory '*'
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the gate builds earlier releases
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: .ci/run

  nox:
    name: ${{ matrix.session }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        session: [py315t, lowest]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: pip install nox && nox -s ${{ matrix.session }}

  arm:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: pip install nox && nox -s main test costly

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
          python-version-file: .python-version
      - run: pip install '.[test]'
      - run: python examples/count_words.py README.md docs/guide/*.md
      - run: quorate up -- quorate lock job -- true
      - run: pytest -n auto tests/package/test_system.py tests/ring tests/storage tests/recipes

  musl:
    runs-on: ubuntu-24.04
    container: python:3.15-alpine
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
