# Runs the regression tests. tests/tools/test_workflows.py checks that this file and weekly.yml run every long suite.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  make:
    strategy:
      fail-fast: false
      matrix:
        targets:
          - static lowest fuzz bench-check
          - unit
          - ray-tests platform
          - world
    uses: ./.github/workflows/make.yml
    with:
      targets: ${{ matrix.targets }}
