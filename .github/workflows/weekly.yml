# Runs the long suites, and the newest releases of the two dependencies whose internals raftlog uses.
name: Weekly

on:
  schedule:
    - cron: "43 4 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  make:
    strategy:
      fail-fast: false
      matrix:
        targets:
          - kubernetes
          - machines
          - soak
          - year SEED=1  # Each seed never restarts one half of its clients, so that their leaks show.
          - year SEED=2
          - kafka-apps
          - jepsen
          - programs schemas
          - simulate
          - published
          - installs
    uses: ./.github/workflows/make.yml
    with:
      targets: ${{ matrix.targets }}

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
