//! Request and trace ID generation.

use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher, RandomState};

/// Returns a non-cryptographic random number.
pub(super) fn random() -> u64 {
    // `RandomState` supplies the randomness through its keys.
    RandomState::new().hash_one(0)
}

pub(super) fn random_uuid() -> String {
    uuid(random(), random())
}

fn uuid(high: u64, low: u64) -> String {
    let a = high >> 32;
    let b = high >> 16 & 0xffff;
    let c = high & 0xfff;
    let d = low >> 48 & 0x3fff | 0x8000;
    let e = low & 0xffff_ffff_ffff;
    format!("{a:08x}-{b:04x}-4{c:03x}-{d:04x}-{e:012x}")
}

/// Derives a deterministic request UUID from `key`, stable across retries. A UUID is returned
/// unchanged.
pub(super) fn request_id(key: &str) -> String {
    if is_uuid(key) {
        return key.to_owned();
    }
    let hash = |part: u8| {
        let mut hasher = DefaultHasher::new();
        (part, key).hash(&mut hasher);
        hasher.finish()
    };
    uuid(hash(0), hash(1))
}

fn is_uuid(text: &str) -> bool {
    text.len() == 36
        && text.bytes().enumerate().all(|(at, byte)| match at {
            8 | 13 | 18 | 23 => byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        })
}

/// Builds the X-Ray trace header, keeping the client's root ID if valid. Malformed IDs break
/// tracers.
pub(super) fn trace(sent: Option<&str>) -> String {
    let fields = sent.into_iter().flat_map(|sent| sent.split(';'));
    let root = fields
        .filter_map(|field| field.trim().strip_prefix("Root="))
        .find(|root| is_trace_root(root))
        .map_or_else(
            || {
                format!(
                    "1-{:08x}-{:08x}{:016x}",
                    random() >> 32,
                    random() >> 32,
                    random()
                )
            },
            str::to_owned,
        );
    format!("Root={root};Parent={:016x};Sampled=0", random())
}

fn is_trace_root(root: &str) -> bool {
    let parts: Vec<&str> = root.split('-').collect();
    let is_hex = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
    matches!(parts.as_slice(), ["1", time, id]
        if time.len() == 8 && id.len() == 24 && is_hex(time) && is_hex(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_is_stable_across_retries() {
        let id = request_id("nightly-1783711146");
        assert!(is_uuid(&id), "{id}");
        assert_eq!(id, request_id("nightly-1783711146"));
        assert_ne!(id, request_id("nightly-1783711147"));
        assert_eq!(request_id(&id), id);
        assert!(is_uuid(&random_uuid()));
    }

    #[test]
    fn a_valid_trace_is_continued_and_any_other_replaced() {
        let root = "Root=1-5759e988-bd862e3fe1be46a994272793";
        assert!(trace(Some(&format!("Self=x;{root};Sampled=1"))).starts_with(root));
        let new = trace(Some("Root=1-5759e988-bd"));
        let fields: Vec<&str> = new.split(';').collect();
        assert!(is_trace_root(&fields[0][5..]), "{new}");
        assert_eq!((fields[1].len(), fields[2]), (7 + 16, "Sampled=0"));
    }
}
