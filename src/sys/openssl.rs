//! Makes the link fail if a program contains a static OpenSSL.
//!
//! BoringSSL and OpenSSL define the same symbols, for structures with different layouts. A linker
//! takes each symbol from the first library that has it, without a warning, and the program then
//! crashes. The build script, `build.rs`, refuses a shared OpenSSL. But a static one is hidden
//! inside the crate `openssl-sys`.
//!
//! One small object file of OpenSSL defines both `OPENSSL_DIR_read` and `OPENSSL_DIR_end`;
//! BoringSSL has neither. This module asks for the first symbol, which makes the linker take that
//! file if there is one. Nothing uses the symbol, so it may also stay undefined. The module defines
//! the second symbol itself. With OpenSSL, the linker then reports a duplicate, and prints the name
//! of its section, which is the message for the user.

#![expect(unsafe_code, reason = "Rust cannot name a symbol without using it")]

// SAFETY: This adds no instructions, and the one symbol that it defines is hidden from shared
// libraries. The section is a COMDAT group, so that two versions of nodosum do not clash.
std::arch::global_asm!(
    ".globl OPENSSL_DIR_read",
    concat!(
        ".pushsection \"",
        env!("NODOSUM_OPENSSL_MESSAGE"),
        "\",\"aG\",%progbits,nodosum_without_openssl,comdat"
    ),
    ".globl OPENSSL_DIR_end",
    ".hidden OPENSSL_DIR_end",
    "OPENSSL_DIR_end:",
    ".byte 0",
    ".popsection",
);

/// Makes the linker take the object file of this module.
#[used]
static ANCHOR: u8 = 0;
