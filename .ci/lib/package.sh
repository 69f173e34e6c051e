# shellcheck shell=sh disable=SC2154  # ./run and cross.sh set the other variables
# A part of ./run: makes the files of a release in target/dist, and tries each of them as a user would.

deb_pin=3.8.0
dist=$PWD/target/dist
checkout=$PWD

# ---- making ---------------------------------------------------------------------------------

# Also leaves the manual and the completions in target/package.
debian_package() {
    docs/deployment/build-deb --output "$dist/"
}

# link_statically COMPILER [OPTION OF CARGO]...: links the program once more, with glibc and libstdc++ inside. musl
# would need a C++ compiler of its own, and allocates more slowly.
link_statically() {
    # boring-sys asks for the shared libstdc++. In this directory, the linker finds the static one first.
    archives=$cross/static-$1
    mkdir -p "$archives"
    ln -sf "$("$1" -print-file-name=libstdc++.a)" "$archives/"
    shift
    cargo rustc --release --locked --target-dir target --bin nodosum "$@" -- \
        -C target-feature=+crt-static -C strip=symbols -L "native=$archives"
}

# archive ARCHITECTURE PROGRAM
archive() {
    if readelf --dynamic "$2" | grep NEEDED >&2; then
        say "$2 is not static."
        return 1
    fi
    name=nodosum-$version-$1-linux
    files=$scratch/files/$name
    mkdir -p "$files/completions" \
        && cp "$2" LICENSE-* docs/deployment/NOTICE docs/deployment/*.service "$files" \
        && docs/deployment/copy-manual "$files" \
        && cp -R target/package/man "$files" \
        && cp target/package/nodosum.bash target/package/nodosum.fish target/package/_nodosum "$files/completions" \
        && tar -czf "$dist/$name.tar.gz" --owner=0 --group=0 --sort=name -C "$scratch/files" "$name"
}

archive_for_x86() {
    link_statically c++ && archive x86_64 target/release/nodosum
}

archive_for_arm() {
    use_boringssl_for_arm && link_statically aarch64-linux-gnu-g++ --target "$arm" \
        && archive aarch64 "target/$arm/release/nodosum"
}

# It is built later, with BoringSSL at hand.
crate() {
    cargo package --locked --no-verify && cp "$cross/package/nodosum-$version.crate" "$dist" \
        && tar -xzf "$dist/nodosum-$version.crate" -C "$scratch"
}

checksums() {
    (cd "$dist" && sha256sum -- nodosum* >SHA256SUMS && cat SHA256SUMS >&2)
}

# ---- trying ---------------------------------------------------------------------------------

# unpack ARCHITECTURE: puts the program of an archive, and nothing else, into $scratch/ARCHITECTURE.
unpack() {
    mkdir "$scratch/$1" && tar -xzf "$dist/nodosum-$version-$1-linux.tar.gz" -C "$scratch/$1" \
        --strip-components=1 "nodosum-$version-$1-linux/nodosum"
}

demo_in_empty_root() {
    unpack x86_64 && mkdir "$scratch/x86_64/tmp" || return 1
    as_root=
    [ "$(id -u)" = 0 ] || as_root=--map-root-user
    TMPDIR=/tmp unshare $as_root --root="$scratch/x86_64" /nodosum demo --for 10s >&2
}

demo_under_qemu() {
    unpack aarch64 && qemu-aarch64 "$scratch/aarch64/nodosum" demo --for 10s >&2
}

# new_package NAME SOURCE [DEPENDENCY]...: makes a package outside the checkout, and enters it. SOURCE says where
# nodosum comes from.
new_package() {
    mkdir -p "$scratch/$1/src" && cd "$scratch/$1" || exit 1
    cp "$checkout/Cargo.lock" .
    {
        printf '[package]\nname = "%s"\nedition = "2024"\n\n[dependencies]\n' "$1"
        printf 'nodosum = { %s, default-features = false }\n' "$2"
        shift 2
        printf '%s\n' "$@"
    } >Cargo.toml
}

# readme_program SOURCE
readme_program() (
    new_package readme "$1"
    awk '/^```/ && inside { exit } inside { print } /^```rust$/ { inside = 1 }' "$checkout/README.md" >src/main.rs
    cargo run
)

# install_and_demo OPTION OF CARGO...
install_and_demo() (
    cd "$scratch" && cargo install --locked --debug --force --root installed "$@" \
        && installed/bin/nodosum demo --for 10s >&2
)

enter_package_with_openssl() {
    new_package beside-openssl "$from_crate" 'native-tls = "0.2"' 'openssl = "0.10"'
    cp "$checkout/tests/ports/beside_openssl.rs" src/main.rs
}

# The way out that BUILDING.md describes.
sharing_boringssl() (
    enter_package_with_openssl
    sh "$scratch/nodosum-$version/docs/deployment/share-boringssl" && cargo run
)

# refusing_openssl [VARIABLE=VALUE]...
refusing_openssl() (
    new_package mixed "$from_crate" 'openssl = "0.10"'
    echo 'fn main() { nodosum::NodeId::new("n1").unwrap(); openssl::sha::sha256(b"abc"); }' >src/main.rs
    if said=$(env "$@" cargo build 2>&1); then
        say "It links."
        exit 1
    fi
    echo "$said" | grep -m 1 -o 'nodosum contains BoringSSL, and this program also links OpenSSL.*' >&2 && exit 0
    say "$said"
    exit 1
)

allowing_openssl() (
    cd "$scratch/mixed" && NODOSUM_ALLOW_OPENSSL=1 cargo build
)

# OpenSSL is in the build script and behind a shared library, but not in the program itself.
beside_libcurl() (
    new_package beside-libcurl "$from_crate" '[build-dependencies]' 'openssl = "0.10"'
    echo 'fn main() { assert_eq!(openssl::sha::sha256(b"abc")[0], 0xba); }' >build.rs
    cp "$checkout/tests/ports/beside_libcurl.rs" src/main.rs
    cargo run
)

try_the_crate() {
    from_crate="path = \"$scratch/nodosum-$version\""
    skip_debug_information
    # All files in a crate have the same old date, so cargo would take the build of an earlier commit for this one.
    cargo clean --quiet --locked --package nodosum

    step "openssl and native-tls on BoringSSL" sharing_boringssl
    # That step has built BoringSSL, unless a build was named.
    export BORING_BSSL_PATH="${BORING_BSSL_PATH:-$scratch/beside-openssl/.boringssl}"

    step "README from the crate" readme_program "$from_crate"
    step "a shared OpenSSL is refused" refusing_openssl
    step "a static OpenSSL is refused" refusing_openssl OPENSSL_STATIC=1
    step "beside libcurl, and OpenSSL in a build script" beside_libcurl
    step "the switch allows OpenSSL" allowing_openssl
    step "README from git" readme_program "git = \"file://$checkout\", rev = \"$commit\""
    step "publishing" cargo publish --locked --dry-run --registry crates-io
    step "installing the crate" install_and_demo --path "nodosum-$version"
    step "installing from git" install_and_demo --git "file://$checkout" --rev "$commit" nodosum
}

begin_release() {
    if [ -n "$(git status --porcelain)" ]; then
        say "A release is made from a commit, and this checkout has changes."
        exit 1
    fi
    commit=$(git rev-parse HEAD) || exit 1
    version=$(cargo pkgid --locked | sed 's/.*[@#]//')
    require_packages "To make and try the packages takes" dpkg-dev libcurl4 libssl-dev pkg-config
    # build-deb expects the program in target/release.
    unset CARGO_TARGET_DIR

    scratch=$(mktemp -d) || exit 1
    trap 'rm -rf "$scratch"' EXIT
    begin_steps
}

make_release() {
    begin_release
    setup_cargo_tool cargo-deb $deb_pin
    rm -rf "$dist"
    mkdir -p "$dist"

    step "Debian package" debian_package
    step "archive for x86-64" archive_for_x86
    step "demo in an empty root" demo_in_empty_root

    setup_cross "$arm"
    step "archive for aarch64" archive_for_arm
    step "demo under qemu" demo_under_qemu
    step crate crate
    step checksums checksums

    try_the_crate
    end_steps
}

# The host has this system's release of Debian, so that the program finds its libc.
under_systemd() {
    if [ "$(id -u)" != 0 ]; then
        say "To boot a host with systemd takes root."
        exit 5
    fi
    setup
    require_packages "The host with systemd takes" debootstrap
    setup_cargo_tool cargo-deb $deb_pin
    PATH="$PATH:/usr/sbin"

    image=target/systemd/image
    if [ ! -d $image ]; then
        mkdir -p target/systemd
        rm -rf $image.new
        suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
        unshare --mount debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus,procps "$suite" $image.new \
            </dev/null >&2 || exit 5
        mv $image.new $image
    fi

    docs/deployment/build-deb --output target/systemd/nodosum.deb </dev/null >&2 || exit 1
    exec tests/systemd/with-host $image tests/systemd/cases target/systemd/nodosum.deb </dev/null
}
