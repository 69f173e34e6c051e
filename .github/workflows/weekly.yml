# These checks take too long for each change, and advisories and new dependencies appear without any change.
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
      - uses: actions/checkout@v6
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
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - run: ./run test --repeat 90m ${{ matrix.cpus }}

  long-checks:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        command: [lint-packages, fallbacks, oldest-quiche, fuzz, tsan]
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
        with:
          key: ${{ matrix.command }}
      - run: ./run ${{ matrix.command }}

  released:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - uses: ./.github/actions/rust
      - run: ./run released

  # A program that links the library gets these versions, and not those of Cargo.lock.
  newest-dependencies:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - run: cargo update
      - run: ./run check

  # A program may also have the lowest versions that Cargo.toml allows. Stable cargo has this option only behind the variable.
  oldest-dependencies:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - run: RUSTC_BOOTSTRAP=1 cargo update -Zdirect-minimal-versions
      # serde works only with the macros of its own version, but accepts later ones.
      - run: cargo update serde_derive --precise "$(cargo pkgid serde | sed 's/.*@//')"
      - run: ./run setup
      - run: cargo build --locked --workspace --all-targets

  # This uses the runner's compiler, because the newest cargo-deny may not build with the pinned one.
  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - run: cargo install --locked cargo-deny
      - run: cargo deny --all-features check advisories
