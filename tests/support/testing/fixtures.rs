//! Checks serialized formats against the samples of earlier releases. See `tests/compatibility/README.md`.

use maelstrom_base::wire;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

const RELEASES: &[&str] = &[include_str!("../../compatibility/0.1.0/formats.jsonl")];

#[derive(Debug, Deserialize)]
pub struct Sample {
    r#type: String,
    pub value: Value,
    /// The encoding of a binary format. Absent for JSON formats.
    hex: Option<String>,
}

/// Returns the samples of a type, of which there is at least one.
pub fn samples(name: &str) -> Vec<Sample> {
    let lines = RELEASES.iter().flat_map(|release| release.lines());
    let all = lines
        .filter(|line| line.contains(name))
        .map(|line| serde_json::from_str::<Sample>(line).expect(line));
    let samples: Vec<_> = all.filter(|sample| sample.r#type == name).collect();
    assert!(!samples.is_empty(), "{name} has no samples");
    samples
}

/// Asserts that `T` reads the samples, and writes them in a form that their release can read.
pub fn assert_compatible<T: Serialize + DeserializeOwned>(name: &str) {
    for Sample { value, hex, .. } in samples(name) {
        let context = format!("{name}: {value}");
        let parsed: T = match hex.as_deref() {
            None | Some("") => serde_json::from_str(&value.to_string()).expect(&context),
            Some(hex) => {
                wire::decode::<_, { 1 << 20 }>(&hex::decode(hex).expect(&context)).expect(&context)
            }
        };
        if let Some(hex) = hex {
            assert_eq!(
                hex::encode(wire::encode(&parsed).expect(&context)),
                hex,
                "{context}"
            );
        }
        let written = serde_json::to_string(&parsed).expect(&context);
        let written = serde_json::from_str(&written).expect(&context);
        assert!(extends(&written, &value), "{context} became {written}");
    }
}

/// Whether `new` differs from `old` only by additional fields.
fn extends(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(_), Value::Object(old)) => {
            old.iter().all(|(key, old)| extends(&new[key], old))
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| extends(new, old))
        }
        _ => new == old,
    }
}
