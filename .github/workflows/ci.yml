# Runs .ci/run for each change, and for the release workflow.
# actionlint accepts this workflow, but it has not run on GitHub yet.
name: CI

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          # The upgrade tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      # The crates of this workspace are compiled in any case, because the checkout is newer.
      - uses: actions/cache@v5
        with:
          key: ci-${{ hashFiles('Cargo.*', '.cargo/config.toml', '.github/Dockerfile', 'lb-ebpf/toolchain/src/lib.rs', 'xtask/src/released.rs') }}
          path: |
            ~/.cache/lb-ci
            target/debug/.fingerprint
            target/debug/build
            target/debug/deps
            target/released/lb-*
      - run: .github/run-in-debian --privileged .ci/run
      - name: Let the cache read what root has built
        run: sudo chown -R "$USER" ~/.cache/lb-ci target/debug target/released
