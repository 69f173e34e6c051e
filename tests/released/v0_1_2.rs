//! What version 0.1.2 has added: paths, calls, fields, variants and traits.

use nodosum::{CaId, MissingMember, Problem, ProblemKind, ReplyFuture, Severity};

use crate::{shapes::any, *};

mod paths {
    use nodosum::members::MissingMember;
}

mod calls {
    use super::*;

    mod app {
        use super::*;

        fn limit_concurrency(this: &App, requests: usize) {
            App::limit_concurrency(this, requests)
        }

        fn limit_queue_time(this: &App, limit: Duration) -> Result<(), RegisterError> {
            App::limit_queue_time(this, limit)
        }

        fn by_load(this: &App, candidates: &[NodeId]) -> Vec<NodeId> {
            App::by_load(this, candidates)
        }
    }

    mod app_stats {
        use super::*;

        fn requests_refused(this: &AppStats) -> u64 {
            AppStats::requests_refused(this)
        }
    }

    mod builder {
        use super::*;

        fn give_up_after(this: Builder, duration: Duration) -> Builder {
            Builder::give_up_after(this, duration)
        }
    }

    mod reply_future {
        use super::*;

        fn withdraw_on_drop(this: ReplyFuture) -> ReplyFuture {
            ReplyFuture::withdraw_on_drop(this)
        }
    }

    mod state_watch {
        use super::*;

        fn keep_missing(this: StateWatch) -> StateWatch {
            StateWatch::keep_missing(this)
        }
    }
}

mod shapes {
    use super::*;

    fn app_stats(value: &AppStats) {
        let _: &Durations = &value.queue_times;
        let _: &Durations = &value.handler_times;
    }

    fn drop_reason() {
        let _ = DropReason::Overloaded;
        let _ = DropReason::Stopping;
    }

    fn inbox_stats(value: &InboxStats) {
        let _: &usize = &value.running_requests;
        let _: &bool = &value.is_overloaded;
    }

    fn missing_member(value: &MissingMember) {
        let _: &NodeId = &value.node;
        let _: &Option<Instant> = &value.deadline;
    }

    fn problem(node: &Node, value: &Problem) {
        let _: Vec<Problem> = node.problems();
        let _: ProblemKind = value.kind;
        let _: [Severity; 2] = [value.severity(), value.kind.severity()];
        let _: [&'static str; 2] = [value.kind.as_str(), value.severity().as_str()];
        let _: [&String; 3] = [&value.subject, &value.message, &value.remedy];
        let _: &Option<NodeId> = &value.member;
    }

    fn problem_kinds() {
        let _ = [Severity::Warning, Severity::Critical];
        let _ = [
            ProblemKind::Failed,
            ProblemKind::Left,
            ProblemKind::NoContact,
            ProblemKind::Displaced,
            ProblemKind::GossipBlocked,
            ProblemKind::SchedulingLag,
            ProblemKind::Unhealthy,
            ProblemKind::StateIncomplete,
            ProblemKind::Isolated,
            ProblemKind::SeedUnreachable,
            ProblemKind::AddressUnreachable,
            ProblemKind::CertificateExpiring,
            ProblemKind::CertificateExpired,
            ProblemKind::CertificateTooNew,
            ProblemKind::CertificateUnsaved,
            ProblemKind::RenewalFailing,
            ProblemKind::NoIssuer,
            ProblemKind::IssuerIdle,
            ProblemKind::CaExpiring,
            ProblemKind::CaExpired,
            ProblemKind::RosterUnsaved,
            ProblemKind::NoQuorum,
            ProblemKind::VoterList,
            ProblemKind::PeerDown,
            ProblemKind::MemberSuspect,
            ProblemKind::MemberDead,
            ProblemKind::Overloaded,
            ProblemKind::InboxFull,
            ProblemKind::HandlerPanicked,
            ProblemKind::ReloadRefused,
            ProblemKind::Settings,
        ];
    }

    fn denied_ca() {
        let _ = IdentityError::DeniedCa(any::<CaId>());
        let _ = CommandError::DeniedCa(any::<CaId>());
    }

    fn ready() {
        let _ = Ready::Joined;
    }

    fn request_error() {
        let _ = RequestError::Overloaded(any::<NodeId>());
    }

    fn state_entry(value: &StateEntry) {
        let _: &bool = &value.is_kept;
    }

    fn status(value: &Status) {
        let _: &bool = &value.joined;
        let _: &Option<bool> = &value.reaches_quorum;
        let _: &Vec<MissingMember> = &value.missing;
    }
}

implement! {
    [Clone + Debug + Eq + Send + Sync]
    MissingMember, Problem, ProblemKind, Severity
}
