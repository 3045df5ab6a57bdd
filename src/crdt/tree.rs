//! A Merkle-style hash tree that lets two nodes find differing rows without listing every key.
//!
//! Has 64 groups of 64 buckets, indexed by key hash prefix. Each tree node is the sum of the
//! digests below it.

use maelstrom_base::hash::Hash64;

use crate::row::{Key, Kind};

/// Fan-out of the hash tree: the number of groups, and of buckets per group. At 100,000 rows each
/// of the 4,096 buckets holds 24 keys, so locating one difference transfers two lists of 64 sums
/// and 24 keys, about 1.5 KB.
pub(crate) const FAN_OUT: usize = 64;

/// Right shift that maps a hash to its bucket.
const BUCKET_SHIFT: u32 = 64 - 12;

/// A key prefixed with its stable hash. Defines the row order in memory, on disk and on the wire.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TreeKey {
    pub hash: u64,
    pub key: Key,
}

impl From<Key> for TreeKey {
    fn from(key: Key) -> Self {
        Self {
            hash: key_hash(key.kind(), key.name()),
            key,
        }
    }
}

impl TreeKey {
    /// Returns a lower bound that sorts before every key with this hash.
    pub(crate) fn first(hash: u64) -> Self {
        Self {
            hash,
            key: Key::least(),
        }
    }
}

/// Hashes a key to its position in the hash tree.
#[must_use]
pub fn key_hash(kind: Kind, name: &str) -> u64 {
    let mut hash = Hash64::default();
    hash.word(u64::from(kind.0));
    hash.bytes(name.as_bytes());
    hash.finish()
}

/// The first and the last hash of a bucket.
#[must_use]
pub(crate) fn bucket_range(bucket: usize) -> (u64, u64) {
    let first = (bucket as u64) << BUCKET_SHIFT;
    (first, first | ((1 << BUCKET_SHIFT) - 1))
}

/// A hash tree of register digests, with root, group and bucket levels.
///
/// Invariant: each tree node is the wrapping sum of the digests below it. Addition is
/// order-independent and, unlike XOR, does not cancel out equal terms.
#[derive(Debug, Clone)]
pub(crate) struct HashTree {
    root: u64,
    groups: Box<[u64]>,
    buckets: Box<[u64]>,
}

impl Default for HashTree {
    fn default() -> Self {
        Self {
            root: 0,
            groups: vec![0; FAN_OUT].into(),
            buckets: vec![0; FAN_OUT * FAN_OUT].into(),
        }
    }
}

impl HashTree {
    /// The sum of all digests.
    #[must_use]
    pub(crate) fn root(&self) -> u64 {
        self.root
    }

    #[must_use]
    pub(crate) fn groups(&self) -> &[u64] {
        &self.groups
    }

    /// The sums of the buckets of one group; empty for a group that does not exist.
    #[must_use]
    pub(crate) fn buckets(&self, group: usize) -> &[u64] {
        self.buckets
            .get(group * FAN_OUT..(group + 1) * FAN_OUT)
            .unwrap_or_default()
    }

    /// Replaces the digest of a key; `None` stands for a key that does not exist.
    pub(crate) fn change(&mut self, hash: u64, before: Option<u64>, after: Option<u64>) {
        let difference = after.unwrap_or(0).wrapping_sub(before.unwrap_or(0));
        self.root = self.root.wrapping_add(difference);
        let bucket = usize::try_from(hash >> BUCKET_SHIFT).unwrap_or(0);
        for sum in [
            self.groups.get_mut(bucket / FAN_OUT),
            self.buckets.get_mut(bucket),
        ]
        .into_iter()
        .flatten()
        {
            *sum = sum.wrapping_add(difference);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_match_children_and_return_to_zero() {
        let mut tree = HashTree::default();
        let hashes: Vec<u64> = (0..500)
            .map(|n| key_hash(Kind(1), &n.to_string()))
            .collect();
        for (n, hash) in hashes.iter().enumerate() {
            tree.change(*hash, None, Some(n as u64 * 77));
            tree.change(*hash, Some(n as u64 * 77), Some(u64::MAX - n as u64));
        }
        let sum = |sums: &[u64]| sums.iter().fold(0_u64, |a, b| a.wrapping_add(*b));
        assert_eq!(sum(tree.groups()), tree.root());
        for group in 0..FAN_OUT {
            assert_eq!(sum(tree.buckets(group)), tree.groups()[group]);
        }
        for (n, hash) in hashes.iter().enumerate() {
            tree.change(*hash, Some(u64::MAX - n as u64), None);
        }
        assert!(tree.root() == 0 && tree.groups().iter().all(|sum| *sum == 0));
    }

    #[test]
    fn key_hash_is_stable_across_releases() {
        // The on-disk order depends on this hash, so changing it changes the storage format.
        assert_eq!(key_hash(Kind::COMPONENT, "api"), 2_174_464_212_535_720_153);
        assert_ne!(
            key_hash(Kind::COMPONENT, "api"),
            key_hash(Kind::SOURCE, "api")
        );
        assert_eq!(bucket_range(4095), (0xfff0_0000_0000_0000, u64::MAX));
    }
}
