//! Checks serialized formats against the samples of earlier releases. See `tests/compatibility/README.md`.

use std::fs;
use std::path::PathBuf;
use std::sync::LazyLock;

use maelstrom_base::wire;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The commit that wrote each fixture, and the checksum of its files, oldest first. Only ever append.
pub const FIXTURES: &[(&str, u64)] = &[
    ("5f670722", 0x3b64_c832_ba28_b213),
    ("22225e85", 0x785e_40f5_2af8_afc0),
    ("adfbb4a8", 0x4c55_d69f_64c5_91b6),
    ("60e580ae", 0xa32e_668e_f5d6_ad31),
    ("43691969", 0x5fe6_a1b3_6670_f23b),
    ("c3e7dff3", 0x3019_0331_a75a_c239),
    ("7584aaf3", 0x9574_1e4f_39e7_cb17),
];

/// The oldest fixture whose nodes can share a cluster with today's.
const OLDEST_PEER: &str = "22225e85";

pub fn path(commit: &str, file: &str) -> PathBuf {
    let dir = crate::root().join("tests/compatibility");
    dir.join(commit).join(file)
}

/// The contents of this file in each fixture that has one, with its commit.
pub fn texts(file: &str) -> Vec<(&'static str, String)> {
    let all = FIXTURES
        .iter()
        .map(|(commit, _)| (*commit, path(commit, file)));
    let read = |(commit, path)| (commit, fs::read_to_string(path).expect("text"));
    all.filter(|(_, path)| path.exists()).map(read).collect()
}

#[derive(Debug, Deserialize)]
pub struct Sample {
    r#type: String,
    pub value: Value,
    /// The encoding of a binary format. Absent for JSON formats.
    hex: Option<String>,
}

/// Returns the samples of a type that today's peers may send, of which there is at least one.
pub fn samples(name: &str) -> Vec<Sample> {
    samples_since(OLDEST_PEER, name)
}

/// Like [`samples`], but from every fixture.
pub fn stored_samples(name: &str) -> Vec<Sample> {
    samples_since(FIXTURES[0].0, name)
}

fn samples_since(oldest: &str, name: &str) -> Vec<Sample> {
    static FILES: LazyLock<Vec<(&str, String)>> = LazyLock::new(|| texts("formats.jsonl"));
    let files = FILES.iter().skip_while(|(commit, _)| *commit != oldest);
    let lines = files.flat_map(|(_, text)| text.lines());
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
        if hex.is_none() {
            assert_takes_fields::<T>(&value, &context);
        }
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

/// Asserts that a later version can add a field to any struct of a JSON format.
fn assert_takes_fields<T: DeserializeOwned>(value: &Value, context: &str) {
    for pointer in object_pointers(value) {
        let mut newer = value.clone();
        newer.pointer_mut(&pointer).expect(context)["newer"] = true.into();

        // The object may also be a map or an enum, which fail for other reasons.
        if let Err(error) = serde_json::from_value::<T>(newer) {
            let is_refused = error.to_string().contains("unknown field");
            assert!(!is_refused, "{context} at {pointer}: {error}");
        }
    }
}

/// The JSON pointers of all objects in `value`.
fn object_pointers(value: &Value) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(fields) => {
            let escaped = |name: &String| name.replace('~', "~0").replace('/', "~1");
            fields.iter().map(|(k, v)| (escaped(k), v)).collect()
        }
        Value::Array(list) => (0..).map(|it: u32| it.to_string()).zip(list).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Vec::new(),
    };

    let mut all = Vec::from_iter(value.is_object().then(String::new));
    for (name, child) in children {
        let below = object_pointers(child).into_iter();
        all.extend(below.map(|pointer| format!("/{name}{pointer}")));
    }
    all
}

/// Whether `new` differs from `old` only by additional fields.
pub fn extends(new: &Value, old: &Value) -> bool {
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
