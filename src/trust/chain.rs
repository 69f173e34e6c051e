//! Verifies, with BoringSSL, that a chain of certificates leads to a trusted CA.

use std::time::{SystemTime, UNIX_EPOCH};

use boring::{
    error::ErrorStack,
    stack::{Stack, StackRef},
    x509::{
        X509, X509Ref, X509StoreContext, X509StoreContextRef, X509VerifyError,
        store::X509StoreBuilder, verify::X509VerifyFlags,
    },
};

use super::leaf::serves_both_ends;

/// BoringSSL's `X509_V_FLAG_NO_CHECK_TIME`, for which the crate `boring` has no name.
pub(super) const NO_CHECK_TIME: X509VerifyFlags = X509VerifyFlags::from_bits_retain(0x20_0000);

/// Checks that `leaf` is valid at `now`, and that its chain of issuers leads to a certificate in `authority`.
/// The chain can contain certificates from `intermediates`. Without `now`, ignores all validity periods.
///
/// Makes the same checks as TLS clients and TLS servers, including name constraints. If the check fails,
/// returns the reason.
pub(crate) fn verify_chain(
    authority: &[X509],
    leaf: &X509Ref,
    intermediates: &[X509],
    now: Option<SystemTime>,
) -> Result<(), String> {
    let store = trusting(authority)
        .map_err(|error| error.to_string())?
        .build();
    let untrusted = untrusted_stack(intermediates).map_err(|error| error.to_string())?;
    let mut context = X509StoreContext::new().map_err(|error| error.to_string())?;

    context
        .init(&store, leaf, &untrusted, |context| {
            match now {
                Some(now) => context.verify_param_mut().set_time(unix_seconds(now)),
                None => context.verify_param_mut().try_set_flags(NO_CHECK_TIME)?,
            }
            Ok(verify_or_explain(context, authority, now))
        })
        .map_err(|error| error.to_string())?
}

/// Verifies the certificate in `context`, and the purposes of its issuers. If that fails, returns the reason.
fn verify_or_explain(
    context: &mut X509StoreContextRef,
    authority: &[X509],
    now: Option<SystemTime>,
) -> Result<(), String> {
    if verify(context, authority, now) {
        return serve_both_ends(context.chain(), authority);
    }

    let why = match context.verify_result() {
        Err(X509VerifyError::UNABLE_TO_GET_ISSUER_CERT_LOCALLY) => {
            "the certificate of its issuer is missing"
        }
        Err(error) => error.error_string(),
        Ok(()) => "verification failed",
    };
    // Names the refused certificate in the error: either the leaf or the certificate of an issuer.
    let whose = context.current_cert().map(described).unwrap_or_default();
    Err(format!("{why} ({whose})"))
}

/// Verifies the certificate in `context`.
///
/// BoringSSL tries only the first CA whose name and key identifier match the issuer. Without
/// key identifiers, it can pick the wrong one of several CAs with the same name. So after a
/// failure, this function tries again. It then leaves out each CA that has an issuer's name
/// but not that issuer's key.
pub(super) fn verify(
    context: &mut X509StoreContextRef,
    authority: &[X509],
    now: Option<SystemTime>,
) -> bool {
    let is_valid = context.verify_cert().unwrap_or(false);
    // A wrong CA causes one of two errors: the signature does not match, or that CA's certificate has
    // expired. Before BoringSSL reports either error, it has checked any host name and the purpose (TLS client or
    // server). So the second try need not check them again.
    let may_be_wrong_authority = matches!(
        context.verify_result(),
        Err(X509VerifyError::CERT_SIGNATURE_FAILURE | X509VerifyError::CERT_HAS_EXPIRED)
    );
    if !may_be_wrong_authority {
        return is_valid;
    }

    let chain = chain_of(context);
    let rest: Vec<X509> = authority
        .iter()
        .filter(|ca| !is_namesake(ca, &chain))
        .cloned()
        .collect();
    let is_valid =
        rest.len() < authority.len() && verify_chain(&rest, &chain[0], &chain[1..], now).is_ok();
    clear_errors();
    is_valid
}

/// Returns true if a certificate in `chain` names `ca` as its issuer, but was signed with another key.
fn is_namesake(ca: &X509, chain: &[X509]) -> bool {
    chain.iter().any(|certificate| {
        let is_self_issued = certificate.issued(certificate).is_ok();
        ca.issued(certificate).is_ok() && !is_self_issued && !has_signed(ca, certificate)
    })
}

pub(super) fn has_signed(ca: &X509, certificate: &X509) -> bool {
    ca.public_key()
        .and_then(|key| certificate.verify(&key))
        .unwrap_or(false)
}

/// Checks that every intermediate certificate in `chain` is valid for both TLS clients and TLS
/// servers, as a TLS handshake does. Skips the leaf, because `Leaf::parse` checks it. Stops at the
/// first certificate that is in `authority`.
fn serve_both_ends(chain: Option<&StackRef<X509>>, authority: &[X509]) -> Result<(), String> {
    for issuer in chain.into_iter().flatten().skip(1) {
        let der = issuer.to_der().map_err(|error| error.to_string())?;
        if authority
            .iter()
            .any(|ca| ca.to_der().is_ok_and(|ca| ca == der))
        {
            break;
        }
        serves_both_ends(&der).map_err(|why| format!("an issuer {why} ({})", described(issuer)))?;
    }
    Ok(())
}

/// Creates a store that trusts only these certificates.
///
/// These certificates need not be root certificates, so this function sets `PARTIAL_CHAIN`. For example, a
/// cluster may trust its own intermediate CA, and not the root above it.
pub(super) fn trusting(authority: &[X509]) -> Result<X509StoreBuilder, ErrorStack> {
    let mut store = X509StoreBuilder::new()?;
    for certificate in authority {
        store.add_cert(certificate)?;
    }
    store.try_set_flags(X509VerifyFlags::PARTIAL_CHAIN)?;
    Ok(store)
}

/// Returns the chain that BoringSSL has built, from the leaf to the CA.
pub(super) fn chain_of(context: &X509StoreContextRef) -> Vec<X509> {
    context
        .chain()
        .into_iter()
        .flatten()
        .map(ToOwned::to_owned)
        .collect()
}

/// Clears BoringSSL's error queue. Otherwise, the errors of a failed first try would fail the TLS handshake.
pub(super) fn clear_errors() {
    let _ = ErrorStack::get();
}

pub(super) fn contains_all(certificates: &[X509], wanted: &[X509]) -> bool {
    let present: Vec<Vec<u8>> = certificates
        .iter()
        .filter_map(|it| it.to_der().ok())
        .collect();
    wanted
        .iter()
        .all(|it| it.to_der().is_ok_and(|der| present.contains(&der)))
}

pub(super) fn append_missing(certificates: &mut Vec<X509>, more: &[X509]) {
    for certificate in more {
        if !contains_all(certificates, std::slice::from_ref(certificate)) {
            certificates.push(certificate.clone());
        }
    }
}

/// Returns a text with the subject and the issuer of a certificate.
fn described(certificate: &X509Ref) -> String {
    let subject = certificate.subject_name().print_ex(0).unwrap_or_default();
    let issuer = certificate.issuer_name().print_ex(0).unwrap_or_default();
    format!("{subject}, issued by {issuer}")
}

fn unix_seconds(time: SystemTime) -> i64 {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX)
}

fn untrusted_stack(intermediates: &[X509]) -> Result<Stack<X509>, ErrorStack> {
    let mut stack = Stack::new()?;
    for certificate in intermediates {
        stack.push(certificate.clone())?;
    }
    Ok(stack)
}
