name: rust
description: Installs the pinned compiler, and restores the dependencies that an earlier run has built

inputs:
  key:
    description: Separates the caches of jobs in one matrix
    default: ""

runs:
  using: composite
  steps:
    # The checks deny warnings, and each new compiler brings new ones.
    - shell: bash
      env:
        RUSTUP_TOOLCHAIN: 1.100.1
      run: |
        rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt --no-self-update
        echo "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN" >> "$GITHUB_ENV"
    - uses: Swatinem/rust-cache@v2
      with:
        key: ${{ inputs.key }}
