# Runs the tests that .ci/run leaves out, the README's commands with the newest Rust, and the
# simulator with new seeds.
# actionlint accepts this workflow, but it has not run on GitHub yet.
name: Scheduled tests

on:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        suite:
          - acceptance
          - ansible
          - arm64
          - bench
          - containers
          - d-engine
          - raft-programs
          - drivers
          - kernels
          - newcomer
          - old-upgrades
          - oldest-kernel
          - versions
          # .ci/run leaves out their modules `extended`.
          - endurance
          - servers
          - variants
          # .ci/run also has this suite, but a security advisory can appear without a change.
          - tools
    steps:
      - uses: actions/checkout@v6
        with:
          # The upgrade tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: .github/run-in-debian --privileged cargo xtask test "$SUITE"
        env:
          SUITE: ${{ matrix.suite }}

  # A new user gets this version from rustup. All other jobs use the oldest supported one.
  newest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: |
          .github/run-in-debian --privileged sh -exc '
            rustup toolchain install stable --profile minimal --no-self-update
            rustup default stable
            cargo xtask run --tour
            cargo xtask test
            cargo xtask test package upgrade'

  simulator:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # The first seed is random.
      - run: .github/run-in-debian cargo xtask simulate --incidents
      - run: .github/run-in-debian cargo xtask simulate --for 1h
