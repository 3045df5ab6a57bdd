//! A 64-bit hash that is stable across machines and releases, as needed for comparing registry rows
//! and for on-disk checksums. Uses XXH3, whose output is fixed by its specification
//! (<https://github.com/Cyan4973/xxHash/blob/dev/doc/xxhash_spec.md>).
//!
//! Not cryptographic: an attacker who controls the input can produce collisions.

use twox_hash::XxHash3_64;

/// An incremental hasher. Each field is seeded with the hash so far, so field boundaries matter and
/// the state is cheap to copy.
#[derive(Debug, Clone, Default)]
pub struct Hash64(u64);

impl Hash64 {
    /// Feeds an integer into the hash.
    #[inline]
    pub fn word(&mut self, word: u64) {
        self.bytes(&word.to_le_bytes());
    }

    /// Feeds a variable-length field into the hash.
    #[inline]
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.0 = XxHash3_64::oneshot_with_seed(self.0, bytes);
    }

    /// The hash of all fields so far.
    #[must_use]
    pub fn finish(&self) -> u64 {
        self.0
    }
}

/// The hash of one byte string.
#[must_use]
pub fn hash64(bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(fields: &[&[u8]]) -> u64 {
        let mut hash = Hash64::default();
        fields.iter().for_each(|field| hash.bytes(field));
        hash.finish()
    }

    #[test]
    fn hash_matches_specification() {
        assert_eq!(hash64(b""), 0x2d06_8005_38d3_94c2);
        assert_eq!(of(&[b"maelstrom"]), hash64(b"maelstrom"));
    }

    #[test]
    fn field_order_and_boundaries_affect_hash() {
        let all: [&[&[u8]]; 5] = [
            &[b"ab"],
            &[b"a", b"b"],
            &[b"b", b"a"],
            &[b"ab", b""],
            &[b"", b"ab"],
        ];
        let hashes: std::collections::BTreeSet<u64> = all.iter().map(|fields| of(fields)).collect();
        assert_eq!(hashes.len(), all.len());
    }
}
