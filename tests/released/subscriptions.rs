//! What all subscriptions have in common, and the watch of the members.

use crate::*;

/// Compiles only if each type yields its items in all five ways.
macro_rules! subscription {
    ($type:ty, $item:ty, $signal:ty) => {
        const _: fn($type) = |mut this| {
            let _: Result<$item, RecvError> = this.recv();
            let _: Result<$item, RecvTimeoutError> = this.recv_timeout(any::<Duration>());
            let _: Result<$item, TryRecvError> = this.try_recv();
            let _: &Receiver<$signal> = this.receiver();
            let _: Option<$item> = Iterator::next(&mut this);
        };
    };
}

subscription!(Campaign, CampaignEvent, CampaignEvent);
subscription!(Events, Event, Event);
subscription!(LeaseWatch, LeaseState, LeaseState);
subscription!(MemberWatch, Vec<MemberChange>, ());
subscription!(StateWatch, Vec<StateChange>, ());

mod member_watch {
    use crate::*;

    fn watch_members(node: &Node) -> MemberWatch {
        Node::watch_members(node)
    }

    fn with_guests(this: MemberWatch) -> MemberWatch {
        MemberWatch::with_guests(this)
    }

    fn incomplete(this: &MemberWatch) -> Option<Incomplete> {
        MemberWatch::incomplete(this)
    }
}

mod member_change {
    use crate::*;

    fn node(this: &MemberChange) -> &NodeId {
        MemberChange::node(this)
    }

    fn living(this: &MemberChange) -> Option<&MemberInfo> {
        MemberChange::living(this)
    }

    fn shape(value: MemberChange) -> [Option<MemberInfo>; 2] {
        match value {
            MemberChange::Added(after) => [None, Some(after)],
            MemberChange::Updated { before, after } | MemberChange::Restarted { before, after } => {
                [Some(before), Some(after)]
            }
            MemberChange::Removed { before, after } => [Some(before), after],
        }
    }
}
