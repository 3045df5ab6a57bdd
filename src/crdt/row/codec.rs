//! The encoding of registers for disk and network. The types here and [`Row`] define the format.
//!
//! Decoding checks every invariant of a register, because a peer may send anything.

use std::sync::Arc;

use crdts::VClock;
use maelstrom_base::id::NodeId;
use maelstrom_base::wire::{self, WireError};
use serde::{Deserialize, Serialize};

use crate::clock::Hlc;
use crate::row::{Dot, ROW_MAX, Register, Row, SIBLINGS_MAX, Sibling};

/// Maximum encoded register size in bytes: eight maximum-size rows plus 512 KiB for clocks (about
/// 29,000 entries).
pub(crate) const REGISTER_MAX: usize = SIBLINGS_MAX * ROW_MAX + (512 << 10);

/// A register codec error. Invalid bytes mean that the node that produced them is faulty or runs a
/// newer release.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RowError {
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The register was decoded, but violates an invariant.
    #[error("invalid cluster state entry: {0}")]
    Invalid(&'static str),
}

#[derive(Serialize, Deserialize)]
struct WireDot {
    at: u64,
    by: u64,
}

#[derive(Serialize, Deserialize)]
struct WireSibling {
    dot: WireDot,
    seen: Vec<WireDot>,
    row: Option<Row>,
}

impl From<Dot> for WireDot {
    fn from(dot: Dot) -> Self {
        Self {
            at: dot.at.0,
            by: dot.by.0,
        }
    }
}

impl From<WireDot> for Dot {
    fn from(dot: WireDot) -> Self {
        Self {
            at: Hlc(dot.at),
            by: NodeId(dot.by),
        }
    }
}

impl Register {
    /// Encodes the register; equal registers have equal bytes.
    ///
    /// # Errors
    /// If the result would be longer than [`REGISTER_MAX`], which takes thousands of writers of one
    /// key.
    pub(crate) fn encode(&self) -> Result<Vec<u8>, RowError> {
        let siblings: Vec<WireSibling> = self.0.iter().map(to_wire).collect();
        let bytes = wire::encode_sized(&siblings, self.weight())?;
        if bytes.len() > REGISTER_MAX {
            return Err(WireError::TooLong {
                found: bytes.len(),
                limit: REGISTER_MAX,
            }
            .into());
        }
        Ok(bytes)
    }

    /// Decodes and validates a register.
    ///
    /// # Errors
    /// The bytes are malformed or violate a register invariant. Never panics.
    pub fn decode(bytes: &[u8]) -> Result<Self, RowError> {
        let siblings: Vec<WireSibling> = wire::decode::<_, REGISTER_MAX>(bytes)?;
        if siblings.is_empty() || siblings.len() > SIBLINGS_MAX {
            return Err(RowError::Invalid("expected 1 to 8 concurrent values"));
        }

        let siblings = siblings
            .into_iter()
            .map(from_wire)
            .collect::<Result<Arc<[_]>, _>>()?;

        if !siblings.is_sorted_by(|a, b| a.dot > b.dot) {
            return Err(RowError::Invalid("concurrent values are not sorted"));
        }
        if siblings.len() > 1 && !is_antichain(&siblings) {
            return Err(RowError::Invalid("a concurrent value supersedes another"));
        }
        Ok(Self(siblings))
    }
}

fn to_wire(sibling: &Sibling) -> WireSibling {
    WireSibling {
        dot: sibling.dot.into(),
        seen: sibling.seen.iter().map(|dot| (*dot).into()).collect(),
        row: sibling.row.clone(),
    }
}

fn from_wire(wire: WireSibling) -> Result<Sibling, RowError> {
    let dot = Dot::from(wire.dot);
    let seen: Box<[Dot]> = wire.seen.into_iter().map(Dot::from).collect();

    if !seen.is_sorted_by(|a, b| a.by < b.by) || seen.iter().any(|seen| seen.by == dot.by) {
        return Err(RowError::Invalid("a vector clock is not sorted"));
    }
    if dot.at > Hlc::LAST {
        return Err(RowError::Invalid(
            "a timestamp is out of range (after the year 6429)",
        ));
    }
    if dot.at.0 == 0 || seen.iter().any(|seen| seen.at.0 == 0 || seen.at >= dot.at) {
        return Err(RowError::Invalid(
            "a timestamp is not newer than its vector clock",
        ));
    }

    let row = wire.row;
    if row.as_ref().is_some_and(|row| row.bytes.len() > ROW_MAX) {
        return Err(RowError::Invalid("a value exceeds 256 KiB"));
    }
    Ok(Sibling { dot, seen, row })
}

fn is_antichain(siblings: &[Sibling]) -> bool {
    let clocks: Vec<VClock<NodeId>> = siblings.iter().map(Sibling::clock).collect();
    clocks
        .iter()
        .enumerate()
        .all(|(index, clock)| clocks[..index].iter().all(|other| clock.concurrent(other)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn write(before: Option<&Register>, at: u64, by: u64, text: &str) -> Register {
        let row = Row {
            format: 2,
            bytes: text.to_owned().into(),
        };
        Register::write(
            before,
            Dot {
                at: Hlc(at),
                by: NodeId(by),
            },
            Some(row),
        )
    }

    fn sample() -> Register {
        write(Some(&write(None, 3, 9, "old")), 5, 1, "new").merge(&write(None, 4, 2, "other"))
    }

    #[test]
    fn register_encoding_is_stable_across_releases() {
        let golden = [
            1, 2, 5, 1, 1, 3, 9, 1, 2, 3, b'n', b'e', b'w', 4, 2, 0, 1, 2, 5, b'o', b't', b'h',
            b'e', b'r',
        ];
        assert_eq!(sample().encode().as_deref(), Ok(&golden[..]));
        assert_eq!(Register::decode(&golden), Ok(sample()));
    }

    #[test]
    fn decode_reports_violated_invariant() {
        let refused = |bytes: &[u8]| match Register::decode(bytes) {
            Err(RowError::Invalid(why)) => why,
            other => panic!("{other:?}"),
        };
        assert_eq!(refused(&[1, 0]), "expected 1 to 8 concurrent values");
        assert_eq!(
            refused(&[1, 2, 4, 2, 0, 0, 5, 1, 0, 0]),
            "concurrent values are not sorted"
        );
        assert_eq!(
            refused(&[1, 2, 5, 1, 1, 4, 2, 0, 4, 2, 0, 0]),
            "a concurrent value supersedes another"
        );
        assert_eq!(
            refused(&[1, 1, 5, 1, 1, 4, 1, 0]),
            "a vector clock is not sorted"
        );
        assert_eq!(
            refused(&[1, 1, 5, 1, 1, 6, 2, 0]),
            "a timestamp is not newer than its vector clock"
        );
    }

    proptest! {
        #[test]
        fn decode_never_panics(mut bytes in proptest::collection::vec(any::<u8>(), 1..80)) {
            bytes[0] = wire::VERSION;
            if let Ok(register) = Register::decode(&bytes) {
                let again = register.encode().expect("it was decoded");
                prop_assert_eq!(Register::decode(&again), Ok(register));
            }
        }

        #[test]
        fn single_byte_corruption_never_panics(at in 0_usize..24, value in any::<u8>()) {
            let mut bytes = sample().encode().expect("a register");
            bytes[at] = value;
            if let Ok(other) = Register::decode(&bytes) {
                let merged = other.merge(&sample());
                prop_assert_eq!(&merged, &sample().merge(&other));
                prop_assert!(Register::decode(&merged.encode().expect("a register")).is_ok());
            }
        }
    }
}
