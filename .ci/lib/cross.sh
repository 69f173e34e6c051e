# shellcheck shell=sh disable=SC2034,SC2154  # ./run sets the other variables
# A part of ./run: what `ports` and `package` need to build for other systems, on Debian or Ubuntu for x86-64.

arm=aarch64-unknown-linux-gnu
windows=x86_64-pc-windows-gnu
msvc=x86_64-pc-windows-msvc
macos=aarch64-apple-darwin
cross=$PWD/target/cross

require_targets() {
    lacking=
    for target in "$@"; do
        [ -d "$(rustc --print target-libdir --target "$target")" ] || lacking="$lacking $target"
    done
    [ -n "$lacking" ] || return 0

    # shellcheck disable=SC2086  # a list of words
    may_install && have rustup && rustup target add $lacking </dev/null >&2 && return
    say "Rust lacks targets: rustup target add$lacking"
    exit 5
}

# From here on, cargo builds in $cross, and knows how to link and run programs for aarch64.
setup_cross() {
    if [ "$(uname -sm)" != "Linux x86_64" ]; then
        say "This needs Linux on x86-64."
        exit 5
    fi
    require_packages "To build and run for aarch64 takes" g++-aarch64-linux-gnu qemu-user
    require_targets "$@"

    export CARGO_TARGET_DIR="$cross" CARGO_INCREMENTAL=0
    # Without these two, boring-sys compiles for the host, and only the link fails.
    export CC_aarch64_unknown_linux_gnu=aarch64-linux-gnu-gcc CXX_aarch64_unknown_linux_gnu=aarch64-linux-gnu-g++
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64 -L /usr/aarch64-linux-gnu"
    export BINDGEN_EXTRA_CLANG_ARGS_aarch64_unknown_linux_gnu=--sysroot=/usr/aarch64-linux-gnu
}

# For builds that only show that something works.
skip_debug_information() {
    export CARGO_PROFILE_DEV_DEBUG=false
}

boringssl_dir() {
    echo "$cross/boringssl-$(cargo pkgid --locked boring-sys | sed 's/.*@//')/$1"
}

# use_boringssl TARGET [OPTION OF CARGO]...: builds BoringSSL once, for all profiles and features.
use_boringssl() {
    target=$1
    shift
    built=$(boringssl_dir "$target")
    if [ ! -d "$built/include" ]; then
        rm -rf "$built"
        mkdir -p "$built"
        cargo clean --quiet --locked --package boring-sys --target "$target"
        BORING_BSSL_INSTALL_DIR=$built cargo build --locked --package boring-sys --target "$target" "$@" || return 1
    fi
    export "BORING_BSSL_PATH_$(echo "$target" | tr - _)=$built"
}

# The same code as in a release build.
use_boringssl_for_arm() {
    use_boringssl $arm --config profile.dev.package.boring-sys.opt-level=3
}
