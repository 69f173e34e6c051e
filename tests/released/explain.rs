//! Why a member counts as dead or alive.

mod accusation {
    use crate::*;

    fn shape(value: &Accusation) {
        let _: &NodeId = &value.by;
        let _: &Instant = &value.at;
        let _: &bool = &value.first_hand;
        let _: &bool = &value.dead;
        let _: &bool = &value.counted;

        let _ = Accusation {
            by: any(),
            at: any(),
            first_hand: any(),
            dead: any(),
            counted: any(),
        };
    }
}

mod evidence {
    use crate::*;

    fn shape(value: &Evidence) {
        let _: &Option<Instant> = &value.last_answer;
        let _: &Vec<(FailureSign, Instant)> = &value.doubts;

        let _ = Evidence {
            last_answer: any(),
            doubts: any(),
        };
    }
}

mod explanation {
    use crate::*;

    fn shape(value: &Explanation) {
        let _: &Membership = &value.membership;
        let _: &ConnectionInfo = &value.connection;
        let _: &bool = &value.on_demand;
        let _: &Option<Moment> = &value.when_suspected;
        let _: &Option<Moment> = &value.when_dead;
    }
}

mod failure_sign {
    use crate::*;

    fn as_str(this: FailureSign) -> &'static str {
        this.as_str()
    }

    fn shape(value: &FailureSign) {
        let (FailureSign::Refused
        | FailureSign::Lost
        | FailureSign::Stalled
        | FailureSign::Unanswered) = value;
    }
}

mod membership {
    use crate::*;

    fn shape(value: &Membership) {
        let _: &NodeId = &value.node;
        let _: &MemberStatus = &value.status;
        let _: &Instant = &value.since;
        let _: &u64 = &value.incarnation;
        let _: &Evidence = &value.evidence;
        let _: &u32 = &value.health_score;
        let _: &Option<Instant> = &value.dead_at;
        let _: &Option<Suspicion> = &value.case;
        let _: &Option<Suspicion> = &value.last_death;

        let _ = Membership {
            node: any(),
            status: any(),
            since: any(),
            incarnation: any(),
            evidence: any(),
            health_score: any(),
            dead_at: any(),
            case: any(),
            last_death: any(),
        };
    }
}

mod moment {
    use crate::*;

    fn shape(value: &Moment) {
        let _: &Instant = &value.at;
        let _: &ConnectionInfo = &value.connection;
    }
}

mod outcome {
    use crate::*;

    fn shape(value: &Outcome) {
        let _: &Instant = &value.at;
        let _: &OutcomeKind = &value.ending;
        let _: &u32 = &value.health_score;
        let _: &Evidence = &value.evidence;

        let _ = Outcome {
            at: any(),
            ending: any(),
            health_score: any(),
            evidence: any(),
        };
    }
}

mod outcome_kind {
    use crate::*;

    fn shape(value: &OutcomeKind) {
        let _ = OutcomeKind::Dead {
            fast: any::<bool>(),
        };
        let _ = OutcomeKind::TakenOver {
            from: any::<NodeId>(),
        };

        let (OutcomeKind::Refuted
        | OutcomeKind::Left
        | OutcomeKind::Dead { .. }
        | OutcomeKind::TakenOver { .. }) = value;
    }
}

mod probe_report {
    use crate::*;

    fn shape(value: &ProbeReport) {
        let _: &Instant = &value.started;
        let _: &Instant = &value.ended;
        let _: &usize = &value.helpers;
        let _: &usize = &value.nacks;
        let _: &bool = &value.over_connection;
        let _: &bool = &value.answered;

        let _ = ProbeReport {
            started: any(),
            ended: any(),
            helpers: any(),
            nacks: any(),
            over_connection: any(),
            answered: any(),
        };
    }
}

mod suspicion {
    use crate::*;

    fn shape(value: &Suspicion) {
        let _: &u64 = &value.incarnation;
        let _: &Instant = &value.began;
        let _: &usize = &value.members;
        let _: &Duration = &value.shortest;
        let _: &Duration = &value.longest;
        let _: &usize = &value.wanted;
        let _: &Vec<Accusation> = &value.accusations;
        let _: &u64 = &value.more_accusations;
        let _: &Vec<ProbeReport> = &value.probes;
        let _: &u64 = &value.more_probes;
        let _: &u64 = &value.vetoes;
        let _: &Option<Outcome> = &value.verdict;

        let _ = Suspicion {
            incarnation: any(),
            began: any(),
            members: any(),
            shortest: any(),
            longest: any(),
            wanted: any(),
            accusations: any(),
            more_accusations: any(),
            probes: any(),
            more_probes: any(),
            vetoes: any(),
            verdict: any(),
        };
    }
}
