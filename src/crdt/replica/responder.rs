//! Responder side of anti-entropy. Stateless: each request is served from the current registry, so
//! a stalled or flooding peer consumes no memory.

use crate::registry::Registry;
use crate::replica::frame::{Frame, add_row, pack, version_vector_to_wire};
use crate::tree::FAN_OUT;

/// Compares the requester's hash tree group sums with the local ones.
pub(super) fn digests(registry: &Registry, session: u64, groups: &[u64], process: u64) -> Frame {
    let tree = registry.tree();
    let mut mask = 0_u64;
    for (group, ours) in tree.groups().iter().enumerate() {
        let theirs = groups.get(group).copied().unwrap_or(0);
        mask |= u64::from(*ours != theirs) << group;
    }

    // One side is empty, so there are no buckets to compare.
    let is_whole = groups.is_empty() || registry.is_empty();
    let differing = (0..FAN_OUT).filter(|group| !is_whole && mask & (1 << group) != 0);
    let buckets = pack(differing.flat_map(|group| tree.buckets(group).iter().copied()));

    let rows = registry.len() as u64;
    Frame::Digests {
        session,
        rows,
        context: version_vector_to_wire(registry.context()),
        mask,
        buckets,
        process,
    }
}

/// Builds a response with up to about `chunk` bytes of the requested rows.
pub(super) fn rows(
    registry: &Registry,
    session: u64,
    seq: u32,
    ranges: &[(u64, u64)],
    items: &[(u64, u64)],
    chunk: usize,
    process: u64,
) -> Frame {
    let mut rows = Vec::new();
    let mut next = None;
    let mut present = Vec::new();
    'ranges: for (first, last) in ranges {
        for (hash, key, register, digest) in registry.range(*first, *last) {
            // Never split keys with the same hash across chunks.
            if rows.len() >= chunk && present.last() != Some(&hash) {
                next = Some(hash);
                break 'ranges;
            }
            present.push(hash);

            if items.binary_search(&(hash, digest)).is_ok() {
                continue;
            }
            // Encoding a stored register should never fail. If it does, skip the row; the requester
            // will ask for it again.
            if let Ok(register) = register.encode() {
                add_row(&mut rows, key, &register);
            }
        }
    }

    // The requester needs to know which of its keys are missing here, to find those that were deleted.
    let answered = |hash: u64| next.is_none_or(|next| hash < next);
    let in_range = |hash: u64| {
        let range = ranges.partition_point(|(_, last)| *last < hash);
        ranges.get(range).is_some_and(|(first, _)| *first <= hash)
    };
    let only_theirs = items.iter().map(|(hash, _)| *hash);
    let mut absent: Vec<u64> = only_theirs
        .filter(|hash| answered(*hash) && in_range(*hash) && present.binary_search(hash).is_err())
        .collect();
    absent.dedup();

    Frame::Rows {
        session,
        seq,
        next,
        absent: pack(absent),
        rows: rows.into(),
        process,
    }
}
