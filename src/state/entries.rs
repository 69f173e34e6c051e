//! A sorted list of entries whose versions share what has not changed.
//!
//! The list is cut into *chunks*. A clone copies only the pointers to them, and a change copies
//! only its own chunk. Two versions are compared by skipping the chunks that they share. So a new
//! version of a large map costs little to build, and little to tell from the last one.

use std::sync::Arc;

use bytes::Bytes;

use crate::trust::sha256;

/// A longer chunk is cut in half. The largest map then has about as many chunks as a chunk has
/// entries, which makes the sum of both smallest.
const MAX_CHUNK_ENTRIES: usize = 128;

/// A chunk that shrinks below this joins its neighbour, so that removals leave no crowd of tiny
/// chunks behind.
const MIN_CHUNK_ENTRIES: usize = MAX_CHUNK_ENTRIES / 4;

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) number: u64,
    pub(super) key: Arc<str>,
    pub(super) value: Bytes,
    /// The hash of the key and the value.
    pub(super) hash: [u8; 32],
}

impl Entry {
    pub(super) fn new(number: u64, key: &str, value: Bytes) -> Self {
        let key_length = (key.len() as u64).to_be_bytes();
        let hash = sha256(&[&key_length, key.as_bytes(), &value]);
        Self {
            number,
            key: key.into(),
            value,
            hash,
        }
    }
}

/// Never empty.
type Chunk = Vec<Arc<Entry>>;

/// Keys and their values, sorted by key.
#[derive(Debug, Clone, Default)]
pub struct Entries {
    chunks: Vec<Arc<Chunk>>,
    len: usize,
}

impl Entries {
    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if there is no key.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the value of a key.
    pub fn get(&self, key: &str) -> Option<&Bytes> {
        self.entry(key).map(|entry| &entry.value)
    }

    /// Returns the entries whose keys begin with `prefix`. They keep no other values alive.
    pub fn select(&self, prefix: &str) -> Self {
        let mut chunks = Vec::new();
        if let Some((first, rest)) = self.chunks_under(prefix).split_first() {
            chunks.extend(trim(first, prefix));
            if let Some((last, between)) = rest.split_last() {
                chunks.extend_from_slice(between);
                chunks.extend(trim(last, prefix));
            }
        }

        let len = chunks.iter().map(|chunk| chunk.len()).sum();
        Self { chunks, len }
    }

    /// Returns the keys that only one of the lists has, or whose entries they do not share, sorted.
    pub fn keys_unlike<'a>(&'a self, other: &'a Self) -> Vec<&'a str> {
        let (ours, theirs) = unshared(&self.chunks, &other.chunks, |chunk| &chunk[0].key);
        let (ours, theirs) = unshared(
            ours.into_iter().flatten(),
            theirs.into_iter().flatten(),
            |entry| &entry.key,
        );

        let mut keys: Vec<&str> = ours.iter().chain(&theirs).map(|it| &*it.key).collect();
        keys.sort();
        keys.dedup();
        keys
    }

    pub(super) fn entry(&self, key: &str) -> Option<&Arc<Entry>> {
        let chunk = self.chunks.get(self.first_chunk_from(key))?;
        Some(&chunk[search(chunk, key).ok()?])
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }

    pub(super) fn under<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<Entry>> {
        self.chunks_under(prefix)
            .iter()
            .flat_map(move |chunk| part_under(chunk, prefix))
    }

    /// Returns the entry that this one replaces.
    pub(super) fn insert(&mut self, entry: Arc<Entry>) -> Option<Arc<Entry>> {
        if self.chunks.is_empty() {
            self.chunks = vec![Arc::new(vec![entry])];
            self.len = 1;
            return None;
        }

        let index = self.first_chunk_from(&entry.key).min(self.chunks.len() - 1);
        let chunk = Arc::make_mut(&mut self.chunks[index]);
        match search(chunk, &entry.key) {
            Ok(place) => Some(std::mem::replace(&mut chunk[place], entry)),
            Err(place) => {
                chunk.insert(place, entry);
                self.len += 1;
                self.split_if_long(index);
                None
            }
        }
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<Arc<Entry>> {
        let index = self.first_chunk_from(key);
        let place = search(self.chunks.get(index)?, key).ok()?;

        let chunk = Arc::make_mut(&mut self.chunks[index]);
        let entry = chunk.remove(place);
        chunk.shrink_to_fit();
        self.len -= 1;

        if chunk.is_empty() {
            self.chunks.remove(index);
        } else if chunk.len() < MIN_CHUNK_ENTRIES && self.chunks.len() > 1 {
            let left = index.saturating_sub(1);
            let right = self.chunks.remove(left + 1);
            Arc::make_mut(&mut self.chunks[left]).extend_from_slice(&right);
            self.split_if_long(left);
        }
        Some(entry)
    }

    fn split_if_long(&mut self, index: usize) {
        if self.chunks[index].len() <= MAX_CHUNK_ENTRIES {
            return;
        }
        let chunk = Arc::make_mut(&mut self.chunks[index]);
        let second_half = chunk.split_off(chunk.len() / 2);
        chunk.shrink_to_fit();
        self.chunks.insert(index + 1, Arc::new(second_half));
    }

    /// Returns the index of the first chunk that has `key` or a later one.
    fn first_chunk_from(&self, key: &str) -> usize {
        self.chunks
            .partition_point(|chunk| *chunk[chunk.len() - 1].key < *key)
    }

    /// Returns the chunks that can have keys under `prefix`. Only the first and the last can also
    /// have other keys.
    fn chunks_under(&self, prefix: &str) -> &[Arc<Chunk>] {
        let rest = &self.chunks[self.first_chunk_from(prefix)..];
        let count =
            rest.partition_point(|it| *it[0].key < *prefix || it[0].key.starts_with(prefix));
        &rest[..count]
    }
}

fn search(chunk: &[Arc<Entry>], key: &str) -> Result<usize, usize> {
    chunk.binary_search_by(|entry| (*entry.key).cmp(key))
}

fn part_under<'a>(chunk: &'a [Arc<Entry>], prefix: &str) -> &'a [Arc<Entry>] {
    let rest = &chunk[chunk.partition_point(|entry| *entry.key < *prefix)..];
    &rest[..rest.partition_point(|entry| entry.key.starts_with(prefix))]
}

/// Returns the part of a chunk under `prefix`, which is shared if it is the whole chunk.
fn trim(chunk: &Arc<Chunk>, prefix: &str) -> Option<Arc<Chunk>> {
    match part_under(chunk, prefix) {
        [] => None,
        part if part.len() == chunk.len() => Some(Arc::clone(chunk)),
        part => Some(Arc::new(part.to_vec())),
    }
}

/// Returns what remains of each of two sorted sequences without the items that they share.
fn unshared<'a, T>(
    ours: impl IntoIterator<Item = &'a Arc<T>>,
    theirs: impl IntoIterator<Item = &'a Arc<T>>,
    key_of: impl Fn(&T) -> &str,
) -> (Vec<&'a T>, Vec<&'a T>) {
    let mut only_ours = Vec::new();
    let mut only_theirs = Vec::new();
    let mut theirs = theirs.into_iter().peekable();
    for our in ours {
        // Most items are shared, and need no look at their keys.
        while let Some(earlier) =
            theirs.next_if(|their| !Arc::ptr_eq(their, our) && key_of(their) <= key_of(our))
        {
            only_theirs.push(&**earlier);
        }
        if theirs.next_if(|their| Arc::ptr_eq(their, our)).is_none() {
            only_ours.push(&**our);
        }
    }
    only_theirs.extend(theirs.map(|their| &**their));
    (only_ours, only_theirs)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::rng::Rng;

    fn entry(number: u64, key: &str) -> Arc<Entry> {
        Arc::new(Entry::new(number, key, Bytes::new()))
    }

    fn numbers<'a>(entries: impl Iterator<Item = &'a Arc<Entry>>) -> Vec<u64> {
        entries.map(|entry| entry.number).collect()
    }

    #[test]
    fn a_list_that_grows_and_shrinks_agrees_with_a_tree_and_leaves_its_clones_alone() {
        let mut rng = Rng::new(1);
        let mut entries = Entries::default();
        let mut tree: BTreeMap<String, u64> = BTreeMap::new();
        let mut number = 0;

        for round in 0..240 {
            let old_entries = entries.clone();
            let old_tree = tree.clone();
            let is_growing = round % 120 < 30;
            for _ in 0..rng.index(150) {
                let key = rng.index(1_500).to_string();
                number += 1;
                if is_growing || rng.index(30) == 0 {
                    let replaced = entries.insert(entry(number, &key));
                    assert_eq!(replaced.map(|it| it.number), tree.insert(key, number));
                } else {
                    assert_eq!(entries.remove(&key).map(|it| it.number), tree.remove(&key));
                }
            }

            assert_eq!(entries.len(), tree.len());
            assert!(entries.chunks.len() <= 1 + tree.len() / MIN_CHUNK_ENTRIES);
            assert!(old_tree.values().eq(&numbers(old_entries.iter())));

            let mut changed: Vec<&String> = tree.keys().chain(old_tree.keys()).collect();
            changed.retain(|key| tree.get(*key) != old_tree.get(*key));
            changed.sort();
            changed.dedup();
            assert_eq!(entries.keys_unlike(&old_entries), changed);

            for prefix in ["", "1", "12", "777", "9", "!", "x"] {
                let mut expected = tree.clone();
                expected.retain(|key, _| key.starts_with(prefix));
                let selected = entries.select(prefix);
                assert_eq!(selected.len(), expected.len());
                assert!(expected.values().eq(&numbers(selected.iter())));
                assert!(expected.values().eq(&numbers(entries.under(prefix))));
            }
        }
    }

    #[test]
    fn selections_of_two_versions_differ_only_in_the_changed_chunk_and_at_their_ends() {
        let mut old = Entries::default();
        for number in 0..4_000 {
            old.insert(entry(number, &number.to_string()));
        }
        let mut new = old.clone();
        new.insert(entry(4_000, "2500"));

        let [old, new] = [old, new].map(|entries| entries.select("2"));
        let (copied, _) = unshared(&new.chunks, &old.chunks, |chunk| &chunk[0].key);
        assert!(new.chunks.len() > 8 && copied.len() <= 3);
        assert_eq!(new.keys_unlike(&old), ["2500"]);
    }
}
