//! The binary codec for all data that leaves the process.
//!
//! Uses bincode, pinned to 2.0.1: 3.0.0 is an empty tombstone release and 2.0.1 is unmaintained
//! (RUSTSEC-2025-0141, no known vulnerability). Only this file may reference it, so it is easy to
//! replace. The format is not self-describing, which is why rows are sent as opaque bytes. Every
//! message starts with a version byte, decoding is bounded, and trailing bytes are rejected.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};

/// The wire format version, written as the first byte of every message. Bumped when the codec or
/// its settings change. Messages evolve by adding kinds and appending enum variants.
pub const VERSION: u8 = 1;

/// The last field of a stored binary value, in which later versions add theirs, by number. Whoever
/// rewrites the value keeps them.
pub type Extensions = BTreeMap<u16, Vec<u8>>;

/// An encoding or decoding error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The input is empty.
    #[error("the message is empty")]
    Empty,
    /// The wire version is unsupported.
    #[error("unsupported wire format version {found}; this node supports version {VERSION}")]
    Version { found: u8 },
    /// The message exceeds the size limit.
    #[error("message too large: {found} bytes; the limit is {limit}")]
    TooLong { found: usize, limit: usize },
    /// Trailing bytes follow the message.
    #[error("malformed message: {0} unexpected trailing bytes")]
    Trailing(usize),
    /// The message is truncated, has the wrong type, or contains a length prefix beyond the limit.
    #[error("malformed message: {0}")]
    Malformed(String),
    /// The codec does not support this value, which indicates a bug in a type definition.
    #[error("cannot serialize the message: {0}")]
    Unencodable(String),
}

/// Encodes a value, version byte first.
///
/// # Errors
/// [`WireError::Unencodable`] if the codec cannot write the type.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, WireError> {
    encode_sized(value, 0)
}

/// Encodes a value, preallocating `about` bytes.
///
/// # Errors
/// See [`encode`].
pub fn encode_sized<T: Serialize + ?Sized>(value: &T, about: usize) -> Result<Vec<u8>, WireError> {
    let mut bytes = Vec::with_capacity(about + 1);
    bytes.push(VERSION);
    bincode::serde::encode_into_std_write(value, &mut bytes, bincode::config::standard())
        .map_err(|error| WireError::Unencodable(error.to_string()))?;
    Ok(bytes)
}

/// Decodes a complete message of at most `LIMIT` bytes. `T` must not contain a sequence of
/// zero-sized values (such as `Vec<()>`), or a short message could take very long to decode.
///
/// # Errors
/// The input is invalid. Never panics.
pub fn decode<T: DeserializeOwned, const LIMIT: usize>(bytes: &[u8]) -> Result<T, WireError> {
    if bytes.len() > LIMIT {
        return Err(WireError::TooLong {
            found: bytes.len(),
            limit: LIMIT,
        });
    }
    let (&found, body) = bytes.split_first().ok_or(WireError::Empty)?;
    if found != VERSION {
        return Err(WireError::Version { found });
    }

    let config = bincode::config::standard().with_limit::<LIMIT>();
    let (value, used) = bincode::serde::decode_from_slice::<T, _>(body, config)
        .map_err(|error| WireError::Malformed(error.to_string()))?;
    match body.len() - used {
        0 => Ok(value),
        left => Err(WireError::Trailing(left)),
    }
}

/// Deserializes a JSON list without the entries that only a newer version can read.
///
/// # Errors
/// The value is not a list.
pub fn known_entries<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    let entries = Vec::<MaybeKnown<T>>::deserialize(deserializer)?;
    Ok(entries.into_iter().filter_map(MaybeKnown::known).collect())
}

/// A JSON value that a newer version may have written.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub enum MaybeKnown<T> {
    Known(T),
    Unknown(IgnoredAny),
}

impl<T> MaybeKnown<T> {
    pub fn known(self) -> Option<T> {
        match self {
            Self::Known(value) => Some(value),
            Self::Unknown(_) => None,
        }
    }
}

/// Appends one field of a larger message, without a version byte.
///
/// # Errors
/// [`WireError::Unencodable`], also if the buffer is full.
pub fn put(value: &impl Serialize, buf: impl BufMut) -> Result<(), WireError> {
    bincode::serde::encode_into_std_write(value, &mut buf.writer(), bincode::config::standard())
        .map(drop)
        .map_err(|error| WireError::Unencodable(error.to_string()))
}

/// Consumes one field of at most `LIMIT` bytes, written by [`put`], from a contiguous buffer.
///
/// # Errors
/// [`WireError::Malformed`]. Never panics.
pub fn take<T: DeserializeOwned, const LIMIT: usize>(mut buf: impl Buf) -> Result<T, WireError> {
    let config = bincode::config::standard().with_limit::<LIMIT>();
    let (value, used) = bincode::serde::decode_from_slice(buf.chunk(), config)
        .map_err(|error| WireError::Malformed(error.to_string()))?;
    buf.advance(used);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    enum Message {
        Ping,
        Rows {
            from: u64,
            rows: Vec<(String, Option<Vec<u8>>)>,
        },
    }

    fn sample() -> Message {
        Message::Rows {
            from: 300,
            rows: vec![("ab".to_owned(), Some(vec![7, 8])), (String::new(), None)],
        }
    }

    #[test]
    fn encoding_is_stable_across_releases() {
        assert_eq!(encode(&Message::Ping), Ok(vec![1, 0]));
        let golden = vec![1, 1, 251, 44, 1, 2, 2, b'a', b'b', 1, 2, 7, 8, 0, 0];
        assert_eq!(encode(&sample()), Ok(golden.clone()));
        assert_eq!(decode::<Message, 64>(&golden), Ok(sample()));
    }

    #[test]
    fn version_mismatch_is_reported() {
        assert_eq!(
            decode::<Message, 64>(&[2, 0]),
            Err(WireError::Version { found: 2 })
        );
        assert_eq!(decode::<Message, 64>(&[]), Err(WireError::Empty));
    }

    #[test]
    fn trailing_bytes_are_rejected() {
        assert_eq!(
            decode::<Message, 64>(&[1, 0, 9, 9]),
            Err(WireError::Trailing(2))
        );
    }

    #[test]
    fn oversized_message_is_rejected_before_decoding() {
        let bytes = encode(&"x".repeat(100)).expect("a text");
        assert_eq!(
            decode::<String, 64>(&bytes),
            Err(WireError::TooLong {
                found: 102,
                limit: 64
            })
        );
    }

    #[test]
    fn forged_length_is_rejected_without_allocating() {
        // A string with a length prefix of 2^63.
        let bomb = [1, 253, 0, 0, 0, 0, 0, 0, 0, 128];
        assert!(matches!(
            decode::<String, 64>(&bomb),
            Err(WireError::Malformed(_))
        ));
        assert!(matches!(
            decode::<Vec<u64>, 64>(&bomb),
            Err(WireError::Malformed(_))
        ));
    }

    proptest! {
        #[test]
        fn decode_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode::<Message, 128>(&bytes);
            let mut versioned = vec![VERSION];
            versioned.extend(bytes);
            let _ = decode::<Message, 256>(&versioned);
        }

        #[test]
        fn messages_round_trip_and_truncations_are_rejected(
            from in any::<u64>(), rows in proptest::collection::vec((".{0,9}", any::<Option<Vec<u8>>>()), 0..5),
        ) {
            let message = Message::Rows { from, rows };
            let bytes = encode(&message).expect("a message");
            for cut in 0..bytes.len() {
                prop_assert!(decode::<Message, 4096>(&bytes[..cut]).is_err());
            }
            prop_assert_eq!(decode::<Message, 4096>(&bytes), Ok(message));
        }
    }
}
