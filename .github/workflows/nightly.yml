name: nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly

jobs:
  stages:
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: echo "names=$(.ci/nightly --status | jq -cnR '[inputs | split(" ")[0]]')" >> "$GITHUB_OUTPUT"

  # Each stage is a job, so "Re-run failed jobs" resumes the night.
  stage:
    name: ${{ matrix.stage }}
    needs: stages
    runs-on: ubuntu-24.04
    container:
      image: debian:bookworm # the stages take their servers from Debian's packages
      options: --init --privileged # for network namespaces, and for ThreadSanitizer's fixed addresses
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.stages.outputs.names) }}
        exclude:
          - stage: deployments # it needs cgroups 1, which hosted runners lack; the next job runs it
    steps:
      - run: apt-get update && apt-get install -y bzip2 ca-certificates git procps && git config --global safe.directory '*'
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # some stages build earlier releases
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: .ci/run
        env:
          CI_STAGES: ${{ matrix.stage }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.stage }}
          path: ~/.cache/quorate/logs
          include-hidden-files: true

  # The variable names your own runner: Debian 12 with root, cgroups 1, Python 3.15, GCC 16 and micromamba.
  deployments:
    if: vars.DEPLOYMENTS_RUNNER != ''
    runs-on: ${{ vars.DEPLOYMENTS_RUNNER }}
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: CI_STAGES=deployments .ci/run
