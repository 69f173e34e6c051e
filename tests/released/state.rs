//! Shared state.

mod incomplete {
    use crate::*;

    fn concerns_members(this: &Incomplete) -> bool {
        Incomplete::concerns_members(this)
    }

    fn shape() {
        let _ = Incomplete::NoContact(any::<NoContact>());
        let _ = Incomplete::Unaccounted(any::<SomeNodes>());
        let _ = Incomplete::NotArrived(any::<SomeNodes>());
        let _ = Incomplete::Omitted(any::<SomeNodes>());
    }
}

mod state {
    use crate::*;

    fn set(this: &State, key: &str, value: impl AsRef<[u8]>) -> Result<(), StateError> {
        State::set(this, key, value)
    }

    fn remove(this: &State, key: &str) -> Result<bool, StateError> {
        State::remove(this, key)
    }

    fn update<T>(
        this: &State,
        change: impl FnOnce(&mut StateUpdate) -> T,
    ) -> Result<T, StateError> {
        State::update(this, change)
    }

    fn get(this: &State, node: &NodeId, key: &str) -> Option<Bytes> {
        State::get(this, node, key)
    }

    fn scan(this: &State, prefix: &str) -> Vec<StateEntry> {
        State::scan(this, prefix)
    }

    fn watch(this: &State, prefix: &str) -> StateWatch {
        State::watch(this, prefix)
    }

    fn wait_synced(this: &State, timeout: Duration) -> Result<(), StateError> {
        State::wait_synced(this, timeout)
    }

    fn stats(this: &State) -> StateStats {
        State::stats(this)
    }

    fn try_update<T, E: From<StateError>>(
        this: &State,
        change: impl FnOnce(&mut StateUpdate) -> Result<T, E>,
    ) -> Result<T, E> {
        State::try_update(this, change)
    }

    fn wait_replicated(this: &State, timeout: Duration) -> Result<(), StateError> {
        State::wait_replicated(this, timeout)
    }

    fn incomplete(this: &State) -> Option<Incomplete> {
        State::incomplete(this)
    }
}

mod state_change {
    use crate::*;

    fn shape(value: &StateChange) {
        let _ = StateChange::Set(any::<StateEntry>());
        let _ = StateChange::Removed {
            node: any::<NodeId>(),
            key: any::<String>(),
        };

        let (StateChange::Set(..) | StateChange::Removed { .. }) = value;
    }
}

mod state_entry {
    use crate::*;

    fn text(this: &StateEntry) -> Option<&str> {
        StateEntry::text(this)
    }

    fn shape(value: &StateEntry) {
        let _: &NodeId = &value.node;
        let _: &String = &value.key;
        let _: &Bytes = &value.value;
        let _: &bool = &value.is_kept;
    }
}

mod state_error {
    use crate::*;

    fn shape() {
        let _ = StateError::InvalidKey {
            key: any::<String>(),
            max: any::<usize>(),
        };
        let _ = StateError::TooManyKeys {
            keys: any::<usize>(),
            max: any::<usize>(),
        };
        let _ = StateError::TooLarge {
            bytes: any::<usize>(),
            max: any::<usize>(),
        };
        let _ = StateError::Timeout {
            waited: any::<Duration>(),
            missing: any::<Vec<String>>(),
        };
        let _ = StateError::Incomplete {
            omitted: any::<Vec<NodeId>>(),
        };
        let _ = StateError::Left;
        let _ = StateError::Stopped;
        let _ = StateError::Unconfirmed {
            members: any::<Vec<NodeId>>(),
        };
        let _ = StateError::MembersUnknown(any::<Incomplete>());
        let _ = StateError::Guest;
    }
}

mod state_update {
    use crate::*;

    fn get(this: &StateUpdate, key: &str) -> Option<Bytes> {
        StateUpdate::get(this, key)
    }

    fn set(this: &mut StateUpdate, key: &str, value: impl AsRef<[u8]>) {
        StateUpdate::set(this, key, value)
    }

    fn remove(this: &mut StateUpdate, key: &str) -> bool {
        StateUpdate::remove(this, key)
    }

    fn remove_prefix(this: &mut StateUpdate, prefix: &str) {
        StateUpdate::remove_prefix(this, prefix)
    }
}

mod state_watch {
    use crate::*;

    fn try_recv(this: &StateWatch) -> Result<Vec<StateChange>, TryRecvError> {
        StateWatch::try_recv(this)
    }

    fn recv_timeout(
        this: &StateWatch,
        timeout: Duration,
    ) -> Result<Vec<StateChange>, RecvTimeoutError> {
        StateWatch::recv_timeout(this, timeout)
    }

    fn with_grace(this: StateWatch, period: Duration) -> StateWatch {
        StateWatch::with_grace(this, period)
    }

    fn incomplete(this: &StateWatch) -> Option<Incomplete> {
        StateWatch::incomplete(this)
    }

    fn receiver(this: &StateWatch) -> &Receiver<()> {
        StateWatch::receiver(this)
    }

    fn keep_missing(this: StateWatch) -> StateWatch {
        StateWatch::keep_missing(this)
    }
}
