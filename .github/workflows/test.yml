name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

jobs:
  # Network namespaces need root. File permissions, and the default place of the admin socket, differ without it.
  linux:
    strategy:
      fail-fast: false
      matrix:
        user: [root, runner]
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
        with:
          key: ${{ matrix.user }}
      - name: Test as root
        if: matrix.user == 'root'
        run: >-
          sudo --preserve-env=CI,CARGO_INCREMENTAL,RUSTUP_TOOLCHAIN
          env "PATH=$PATH" "CARGO_HOME=$HOME/.cargo" "RUSTUP_HOME=$HOME/.rustup" ./run test --thorough
      - name: Test without root
        if: matrix.user != 'root'
        # Only the first run has a network, from which it installs and fetches what the others need.
        run: |
          ./run test --thorough
          as_a_stranger() {
            sudo --preserve-env=CI,CARGO_INCREMENTAL,RUSTUP_TOOLCHAIN env "PATH=$PATH" .ci/lib/as-a-stranger "$USER" "$@"
          }
          as_a_stranger ./run test
          as_a_stranger cargo test
      - name: Leave only builds for the cache, and make them readable
        run: |
          sudo rm -rf target/tools target/tmp
          sudo chown -R "$USER" target "$HOME/.cargo"

  dependents:
    strategy:
      fail-fast: false
      matrix:
        command: [lint, features, oldest-rust, raft, tokio]
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
        with:
          key: ${{ matrix.command }}
      - run: ./run ${{ matrix.command }}

  # `./run ports` type-checks the same suites for these two systems.
  library:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - name: Install NASM, which assembles BoringSSL's ciphers
        if: runner.os == 'Windows'
        run: |
          choco install --no-progress nasm
          echo 'C:\Program Files\NASM' >> "$GITHUB_PATH"
      - name: Test the library
        run: |
          ulimit -n 4096 || true
          set -- --locked --no-fail-fast --no-default-features --features ca,http,serde,srv
          cargo test "$@" --test library -- applications:: user_events::
          cargo test "$@" --doc
      - name: Run the program
        if: runner.os == 'macOS'
        run: ./run demo --for 30s
