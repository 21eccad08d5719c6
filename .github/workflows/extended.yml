# Runs the checks of `make test-extended` each night. actionlint checks this file, but no hosted runner has run it.
name: Extended checks

on:
  schedule:
    - cron: 17 2 * * *
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The checks need Debian's packages, and root with the right to create namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    strategy:
      fail-fast: false
      matrix:
        # `ci` has its own workflow. `interop` and `clients` need other Lightning nodes, and `examples` needs Go,
        # which no target installs.
        check:
          - advisories
          - long
          - ldk
          - upgrades
          - database
          - recoveries
          - keys
          - packages
          - layout
          - year
          - chart
          - stack
          - sealed
          - crashes
          - liveness
          - quarantine
          - chaos
          - day
          - month
          - adversary
          - mutants
          - histories
          - cold
          - older-core
          - fuzz
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade tests build the last release from its commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      # actions/setup-python has no builds for Debian.
      - uses: astral-sh/setup-uv@v7
      - run: |
          uv python install --no-bin --install-dir /opt/python 3.15
          dirname /opt/python/cpython-3.15.*/bin/python3 >>"$GITHUB_PATH"
      - run: make runner
      # Each night tries other seeds. `adversary` has many searches, and GitHub ends a job after six hours.
      - run: >-
          make test-extended ONLY=${{ matrix.check }} BUDGET=full SEED=${{ github.run_number }}000000
          ${{ matrix.check == 'adversary' && 'MINUTES=10' || '' }}
