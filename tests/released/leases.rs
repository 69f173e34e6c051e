//! Leases.

use crate::*;

mod campaign {
    use crate::*;

    fn wait(this: &Campaign, timeout: Duration) -> Result<Lease, LeaseError> {
        Campaign::wait(this, timeout)
    }

    fn waiting_for(this: &Campaign) -> Option<LeaseError> {
        Campaign::waiting_for(this)
    }

    fn receiver(this: &Campaign) -> &Receiver<CampaignEvent> {
        Campaign::receiver(this)
    }
}

mod campaign_event {
    use crate::*;

    fn shape() {
        let _ = CampaignEvent::Gained(any::<Lease>());
        let _ = CampaignEvent::Lost(any::<LeaseLoss>());
    }
}

mod lease {
    use crate::*;

    fn name(this: &Lease) -> &str {
        Lease::name(this)
    }

    fn is_held(this: &Lease) -> bool {
        Lease::is_held(this)
    }

    fn remaining(this: &Lease) -> Duration {
        Lease::remaining(this)
    }

    fn lost(this: &Lease) -> &Receiver<Infallible> {
        Lease::lost(this)
    }

    fn loss(this: &Lease) -> Option<LeaseLoss> {
        Lease::loss(this)
    }

    fn fencing_token(this: &Lease) -> u64 {
        Lease::fencing_token(this)
    }

    fn release(this: Lease, timeout: Duration) -> Result<(), LeaseError> {
        Lease::release(this, timeout)
    }
}

mod lease_error {
    use crate::*;

    fn shape() {
        let _ = LeaseError::NoVoters;
        let _ = LeaseError::Taken(any::<NodeId>());
        let _ = LeaseError::NoMajority(any::<String>());
        let _ = LeaseError::InvalidName;
        let _ = LeaseError::TooManyWatches;
        let _ = LeaseError::Stopped;
        let _ = LeaseError::Forked;
        let _ = LeaseError::TooManyLeases;
    }
}

mod lease_holder {
    use crate::*;

    fn shape(value: &LeaseHolder) {
        let _: &NodeId = &value.node;
        let _: &u64 = &value.fencing_token;
        let _: &SystemTime = &value.since;
    }
}

mod lease_list {
    use crate::*;

    fn shape(value: &LeaseList) {
        let _: &BTreeMap<String, LeaseHolder> = &value.leases;
        let _: &BTreeMap<NodeId, VoterState> = &value.voters;
        let _: &bool = &value.has_quorum;
        let _: &Vec<LeaseWarning> = &value.warnings;
    }
}

mod lease_loss {
    use crate::*;

    fn shape() {
        let _ = LeaseLoss::Expired(any::<String>());
        let _ = LeaseLoss::Stopped;
    }
}

mod lease_state {
    use crate::*;

    fn holder(this: &LeaseState) -> Option<&LeaseHolder> {
        LeaseState::holder(this)
    }

    fn shape() {
        let _ = LeaseState::Held(any::<LeaseHolder>());
        let _ = LeaseState::Free;
        let _ = LeaseState::Unknown;
    }
}

mod lease_warning {
    use crate::*;

    fn shape() {
        let _ = LeaseWarning::TwoVoters;
        let _ = LeaseWarning::DifferentVoters {
            node: any::<NodeId>(),
            voters: any::<Vec<NodeId>>(),
        };
        let _ = |warning: LeaseWarning| match warning {
            LeaseWarning::ConflictingVoters { one, other, .. } => Some((one, other)),
            _ => None,
        };
    }
}

mod lease_watch {
    use crate::*;

    fn state(this: &LeaseWatch) -> LeaseState {
        LeaseWatch::state(this)
    }

    fn receiver(this: &LeaseWatch) -> &Receiver<LeaseState> {
        LeaseWatch::receiver(this)
    }
}

mod voter_state {
    use crate::*;

    fn shape() {
        let _ = VoterState::Voting;
        let _ = VoterState::Starting {
            votes_in: any::<Duration>(),
        };
        let _ = VoterState::Refusing(any::<String>());
        let _ = VoterState::Unreachable(any::<String>());
        let _ = VoterState::NoAnswer;
    }
}

fn request_holder(
    app: &App,
    lease: &LeaseWatch,
    payload: impl AsRef<[u8]>,
    timeout: Duration,
) -> Result<(NodeId, Vec<u8>), RequestError> {
    App::request_holder(app, lease, payload, timeout)
}

fn no_holder(lease: String) -> RequestError {
    RequestError::NoHolder(lease)
}
