//! A cache for the results of checks of signatures and certificates. All nodes of this process
//! share it.
//!
//! A program can run many nodes, for example in its tests. All of them get the same records and
//! certificates. Checking a signature takes a tenth of a millisecond, so one node checks it and the
//! others use the result. The nodes also share one copy of each result, which saves memory.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use super::sha256;
use crate::sys::fork;

/// The cache removes unused results only when it has at least this many entries.
const MIN_CHECKED: usize = 1_024;

/// A cache of the results of signature and certificate checks. A result stays in it as long as some
/// node of this process uses it.
///
/// Uses the `Mutex` of `std`, because the one of `parking_lot` sometimes hands the lock to a
/// sleeping thread. On a busy host, that thread would hold the lock while it waits for a CPU, and
/// would block all nodes of the process.
pub(super) struct Checked<T>(Mutex<Results<T>>);

struct Results<T> {
    by_facts: BTreeMap<[u8; 32], Weak<T>>,
    /// When `by_facts` has this many entries, the next insertion first removes the results that no
    /// node uses.
    limit: usize,
}

impl<T> Checked<T> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(Results {
            by_facts: BTreeMap::new(),
            limit: MIN_CHECKED,
        }))
    }

    fn lock(&self) -> MutexGuard<'_, Results<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cached result for `facts`, or calls `check` and caches its result if it
    /// succeeds. `facts` are the inputs of the check. They must contain everything on which the
    /// result depends.
    pub(super) fn once<E>(
        &self,
        facts: &[&[u8]],
        check: impl FnOnce() -> Result<T, E>,
    ) -> Result<Arc<T>, E> {
        // A thread of the parent may have held the lock.
        if fork::is_child() {
            return check().map(Arc::new);
        }

        // The hash also covers the lengths. Otherwise, `["ab", "c"]` and `["a", "bc"]` would have
        // the same key.
        let lengths: Vec<u8> = facts
            .iter()
            .flat_map(|fact| fact.len().to_be_bytes())
            .collect();
        let key = sha256(&[&[&*lengths], facts].concat());
        if let Some(known) = self.lock().by_facts.get(&key).and_then(Weak::upgrade) {
            return Ok(known);
        }

        let result = Arc::new(check()?);
        let mut results = self.lock();
        if results.by_facts.len() >= results.limit {
            results.by_facts.retain(|_, it| it.strong_count() > 0);
            results.limit = MIN_CHECKED.max(2 * results.by_facts.len());
        }
        results.by_facts.insert(key, Arc::downgrade(&result));
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_success_is_remembered_and_only_for_the_same_facts_while_it_is_used() {
        static CHECKED: Checked<u8> = Checked::new();
        let facts: [&[u8]; 2] = [b"checked", b"once"];
        assert_eq!(CHECKED.once(&facts, || Err("forged")), Err("forged"));
        let first = CHECKED.once(&facts, || Ok::<_, &str>(1)).unwrap();
        let again = CHECKED.once(&facts, || Err("forged")).unwrap();
        assert!(Arc::ptr_eq(&first, &again));
        let others: [&[u8]; 2] = [b"checkedo", b"nce"];
        assert_eq!(CHECKED.once(&others, || Err("forged")), Err("forged"));
        drop((first, again));
        assert_eq!(CHECKED.once(&facts, || Err("forged")), Err("forged"));
    }

    #[test]
    fn what_no_node_uses_leaves_the_memory() {
        static CHECKED: Checked<usize> = Checked::new();
        for i in 0..10 * MIN_CHECKED {
            CHECKED
                .once(&[&i.to_be_bytes()], || Ok::<_, &str>(i))
                .unwrap();
        }
        assert!(CHECKED.lock().by_facts.len() <= MIN_CHECKED);
    }
}
