# Keeps the sdist and the wheels as artifacts. Nothing goes to PyPI, where the name belongs to another project.
name: wheels

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  sdist:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: pip install build && python -m build --sdist
      - uses: actions/upload-artifact@v4
        with:
          name: sdist
          path: dist/*.tar.gz

  wheels:
    needs: sdist # building from it shows that it is complete
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        include:
          - { system: manylinux, arch: x86_64, runner: ubuntu-24.04 }
          - { system: manylinux, arch: aarch64, runner: ubuntu-24.04-arm }
          - { system: musllinux, arch: x86_64, runner: ubuntu-24.04 }
          - { system: musllinux, arch: aarch64, runner: ubuntu-24.04-arm }
          - { system: macosx, arch: arm64, runner: macos-15 }
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: sdist
      - run: pipx run --spec 'cibuildwheel>=4.4' cibuildwheel --archs ${{ matrix.arch }} ./*.tar.gz
        env:
          CIBW_BUILD: cp3{15,15t}-${{ matrix.system }}_*
      - uses: actions/upload-artifact@v4
        with:
          name: wheels-${{ matrix.system }}-${{ matrix.arch }}
          path: wheelhouse/*.whl
