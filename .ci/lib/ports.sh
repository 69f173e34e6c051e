# shellcheck shell=sh disable=SC2154,SC2086  # ./run and cross.sh set the other variables; options are lists of words
# A part of ./run: checks from Linux what can be checked of other systems.

# There is no program for Windows.
library="--no-default-features --features ca,http,serde,srv"
mingw=x86_64-w64-mingw32

setup_wine() {
    require_packages "To build and run for Windows takes" g++-mingw-w64-x86-64-posix nasm wine wine64
    export CC_x86_64_pc_windows_gnu=$mingw-gcc-posix CXX_x86_64_pc_windows_gnu=$mingw-g++-posix
    export CARGO_TARGET_X86_64_PC_WINDOWS_GNU_LINKER=$mingw-gcc-posix CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER=wine
    # MinGW's headers include mm_malloc.h, which comes with the compiler.
    BINDGEN_EXTRA_CLANG_ARGS_x86_64_pc_windows_gnu="-idirafter $($mingw-gcc-posix -print-file-name=include)"
    export BINDGEN_EXTRA_CLANG_ARGS_x86_64_pc_windows_gnu
    export WINEPREFIX="$cross/wine" WINEDEBUG=-all WINEDLLOVERRIDES="mscoree,mshtml="

    # Rust takes random numbers from this library, which Wine 8 lacks.
    mkdir -p "$cross/dll"
    $mingw-gcc-posix -shared -o "$cross/dll/bcryptprimitives.dll" tests/ports/bcryptprimitives.c -ladvapi32 || exit 1
    WINEPATH="$cross/dll;$(dirname "$($mingw-g++-posix -print-file-name=libstdc++-6.dll)");/usr/$mingw/lib"
    export WINEPATH
}

# type_check TARGET RELATIVE OPTION...: lints without the target's C compiler. The build scripts of BoringSSL and ring
# are skipped, and the bindings are those of RELATIVE, a target with the same C types.
type_check() {
    target=$1
    bindings=$(find "$cross/$2/debug/build" -path '*/boring-sys/*/out/bindings.rs' | head -n 1)
    shift 2
    if [ -z "$bindings" ]; then
        say "BoringSSL has not been built."
        return 1
    fi
    ring=$(cargo pkgid --locked ring | sed 's/.*@//' | tr . _)
    cargo clippy --locked --target "$target" "$@" \
        --config "target.$target.boringssl.rustc-env.OUT_DIR='$(dirname "$bindings")'" \
        --config "target.$target.boringssl.version_major='5'" \
        --config "target.$target.ring_core_${ring}_.skipped='yes'" -- -D warnings
}

# readme OPTION...: runs the programs of the README, and fails if there is none.
readme() {
    said=$(cargo test --locked "$@" --doc Readme)
    result=$?
    say "$said"
    [ $result -eq 0 ] && echo "$said" | grep -q '^test result: ok. [1-9]'
}

# visit OPTION...: joins tests/ports/visitor.rs to a node on Linux.
visit() (
    cargo test --locked "$@" --test visitor --no-run || exit 1
    scene=$(mktemp -d)
    node=
    trap '[ -z "$node" ] || { kill $node; wait $node; }; rm -rf "$scene"' EXIT

    "$linux_program" tls ca create --cluster ports --out "$scene/ca" >/dev/null || exit 1
    for name in linux visitor; do
        "$linux_program" tls cert create --ca "$scene/ca" --node $name --out "$scene/$name" >/dev/null || exit 1
    done
    admin="--admin $scene/admin.sock"
    "$linux_program" run --tls-dir "$scene/linux" --bind 127.0.0.1:0 --voter linux $admin 2>"$scene/log" &
    node=$!
    "$linux_program" wait --ready --timeout 30s $admin || exit 1
    seed=$("$linux_program" status -o json $admin | sed -n 's/.*"quic_addr": *"\([^"]*\)".*/\1/p')

    cargo test --locked "$@" --test visitor -- "$scene/visitor" "$scene/state" "$seed" && exit 0
    cat "$scene/log" >&2
    exit 1
)

# emulate NAME OPTION...: runs the tests through the runner of a target. Optimising them would take longer than they run.
emulate() {
    system=$1
    shift
    set -- --profile dev "$@"
    step "$system: applications" cargo test --locked "$@" --test library applications::
    step "$system: README" readme "$@"
    step "$system: joins Linux" visit "$@"
}

workflow() {
    judge=$tools/actionlint/bin/actionlint
    if have actionlint; then
        judge=actionlint
    elif [ ! -x "$judge" ] && may_install && have micromamba; then
        micromamba create --quiet --yes --prefix "$PWD/$tools/actionlint" --channel conda-forge actionlint </dev/null >&2
    fi
    if have "$judge"; then
        step workflow "$judge" .github/workflows/*.yml
    else
        skip workflow "actionlint is not installed"
    fi
}

# NODOSUM_PEER can name another program for the Linux node, such as that of an earlier release.
ports() {
    linux_program=${NODOSUM_PEER:-${CARGO_TARGET_DIR:-target}/debug/nodosum}
    [ -n "${NODOSUM_PEER:-}" ] || cargo build --locked --bin nodosum </dev/null || exit 1
    setup_cross $arm $windows $msvc $macos
    setup_wine
    skip_debug_information

    begin_steps
    step "aarch64: BoringSSL" use_boringssl_for_arm
    step "Windows: BoringSSL" use_boringssl $windows
    # Tests that start together meet the bug in MinGW's locks that BUILDING.md describes.
    emulate Windows --target $windows $library --config "env.RUST_TEST_THREADS='1'"
    emulate aarch64 --target $arm
    step "macOS: types" type_check $macos $arm --lib --bins
    step "macOS: types of tests" type_check $macos $arm $library --test library
    step "Windows with MSVC: types" type_check $msvc $windows $library --lib --test library
    workflow
    end_steps
}
