//! What version 0.1.5 has added: calls and fields.

use nodosum::Unfinished;

use crate::*;

mod calls {
    use super::*;

    mod member_info {
        use super::*;

        fn can_take_work(this: &MemberInfo) -> bool {
            MemberInfo::can_take_work(this)
        }
    }
}

mod shapes {
    use super::*;

    fn member_info(value: &MemberInfo) {
        let _: &bool = &value.stopping;
    }

    fn transport_counts(value: &TransportCounts) {
        let _: &u64 = &value.unread_budget_bytes;
        let _: &u64 = &value.unread_bytes;
    }

    fn unfinished(value: &Unfinished) {
        let _: &u64 = &value.interrupted_senders;
    }
}
