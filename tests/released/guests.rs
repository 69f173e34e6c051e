//! Guests and their grants.

use crate::*;

mod grants {
    use crate::*;

    fn new(grants: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Grants, InvalidGrant> {
        Grants::new(grants)
    }

    fn iter(this: &Grants) -> impl Iterator<Item = &str> {
        Grants::iter(this)
    }

    fn of_identity(identity: &Identity) -> Option<&Grants> {
        Identity::grants(identity)
    }

    fn of_token(token: &JoinToken) -> Option<&Grants> {
        JoinToken::grants(token)
    }

    fn shape(member: &MemberInfo, status: &Status) {
        let _: &Option<Grants> = &member.grants;
        let _: &Option<Grants> = &status.grants;
    }
}

mod invalid_grant {
    use crate::*;

    fn shape() {
        let _ = InvalidGrant::Malformed(any::<String>());
        let _ = InvalidGrant::TooMany;
    }
}

mod not_granted {
    use crate::*;

    fn shape(value: &NotGranted) {
        let _: &String = &value.grant;

        let _ = CommandError::NotGranted(any::<NotGranted>());
        let _ = DatagramError::NotGranted(any::<NotGranted>());
        let _ = EventError::NotGranted(any::<NotGranted>());
        let _ = LeaseError::NotGranted(any::<NotGranted>());
        let _ = RegisterError::NotGranted(any::<NotGranted>());
        let _ = RequestError::NotGranted(any::<NotGranted>());
        let _ = SendErrorKind::NotGranted(any::<NotGranted>());
        let _ = StateError::NotGranted(any::<NotGranted>());
        let _ = StreamError::NotGranted(any::<NotGranted>());
    }
}

fn issue_guest(
    ca: &CertificateAuthority,
    node: &NodeId,
    grants: &Grants,
    valid_for: Duration,
) -> Result<Issued, CaError> {
    CertificateAuthority::issue_guest(ca, node, grants, valid_for)
}

fn guest_token(
    ca: &CertificateAuthority,
    scope: &TokenScope,
    grants: &Grants,
    valid_for: Duration,
) -> Result<JoinToken, CaError> {
    CertificateAuthority::guest_token(ca, scope, grants, valid_for)
}

fn max_guests(builder: Builder, count: usize) -> Builder {
    Builder::max_guests(builder, count)
}

fn what_is_reported(counts: &RefusedCounts) {
    let _: u64 = counts.not_granted;
    let _: u64 = counts.guest_floods;

    let _ = CloseCode::EXPIRED;
    let _ = CloseCode::HOLDS_TOO_MUCH;
    let _ = CloseCode::NAME_OF_MEMBER;
    let _ = CloseCode::TOO_MANY_GUESTS;
    let _ = Incomplete::NotFetched;
    let _ = Incomplete::NotGranted;
    let _ = ProblemKind::GuestsRefused;
}
