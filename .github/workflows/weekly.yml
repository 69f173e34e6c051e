# The searches for planted faults and flaky tests, and the comparison with the last release, take too long for each change, and advisories and new dependencies appear without any change.
name: weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

jobs:
  planted-faults:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/rust
      - run: ./run bench sim --planted

  flaky-tests:
    runs-on: ubuntu-latest
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        cpus: ["", "--busy"]
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/rust
      - run: ./run test --repeat 90m ${{ matrix.cpus }}

  released:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/rust
      - run: ./run released

  # A program that links the library gets these versions, and not those of Cargo.lock.
  newest-dependencies:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/rust
      - run: cargo update
      - run: ./run check

  # This uses the runner's compiler, because the newest cargo-deny may not build with the pinned one.
  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: cargo install --locked cargo-deny
      - run: cargo deny --all-features check advisories
