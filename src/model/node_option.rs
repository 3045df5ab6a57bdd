//! A value in a node's configuration file.

use std::fmt;

use serde::Deserialize;

/// A TOML value, which means the same as the flag with its text. The items of a list are separated by
/// commas.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected a string, number, boolean or list")]
pub enum NodeOption {
    Text(String),
    Number(serde_json::Number),
    Flag(bool),
    List(Vec<Self>),
}

impl fmt::Display for NodeOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => text.fmt(f),
            Self::Number(number) => number.fmt(f),
            Self::Flag(flag) => flag.fmt(f),
            Self::List(items) => {
                let items: Vec<_> = items.iter().map(Self::to_string).collect();
                items.join(",").fmt(f)
            }
        }
    }
}
