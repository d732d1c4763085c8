# Runs the long suites, and the newest releases of the two dependencies whose internals raftlog uses.
name: Weekly

on:
  schedule:
    - cron: "43 4 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  pieces:
    strategy:
      fail-fast: false
      matrix:
        only:
          - kubernetes-argo-cd kubernetes-releases kubernetes-scenarios
          - machines-[!s]*
          - soak year-*
          - kafka-apps-*
          - jepsen-*
          - programs-* schemas
          - seeds-*  # The last of these pieces reads the results of all others, so they share a job.
          - planted-0[1-4]
          - planted-0[5-8]
          - planted-09 planted-1*
    uses: ./.github/workflows/pieces.yml
    with:
      only: ${{ matrix.only }}

  newest:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      REQUIRE_RELEASES: "yes"
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/tools
      - run: make newest
