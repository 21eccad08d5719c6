# Runs `make lint`, `make test` and `make test-rest` for each change, through .ci/run.
# actionlint checks this file, but no hosted runner has run it.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The tests need Debian's packages, and root with the right to create namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version: '1.27'
          cache-dependency-path: docs/examples/go/go.sum
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      # actions/setup-python has no builds for Debian.
      - uses: astral-sh/setup-uv@v7
      - run: |
          uv python install --no-bin --install-dir /opt/python 3.15
          dirname /opt/python/cpython-3.15.*/bin/python3 >>"$GITHUB_PATH"
      - run: make runner
      - run: make ci
