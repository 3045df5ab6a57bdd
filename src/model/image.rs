//! Parses image references according to the OCI distribution grammar.

use std::fmt;
use std::net::Ipv6Addr;

use crate::address::without_port;
use crate::validation::ValueError;

const REFERENCE_SYNTAX: &str = "[registry[:port]/]name[:tag][@digest] in lower case, such as nginx:1.27 or host:5000/team/api:v2";

/// Maximum name length including the registry, as in the OCI reference parser.
const NAME_MAX: usize = 255;
/// Maximum tag length, as in the OCI reference parser.
const TAG_MAX: usize = 128;

/// Prefix of the tags that retain images pulled by digest.
const RETENTION_TAG_PREFIX: &str = "maelstrom-";

/// Number of digest digits in a retention tag. Docker's usual 12 would allow a crafted collision.
const RETENTION_TAG_DIGITS: usize = 32;

/// A parsed image reference. `Display` reassembles it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageRef {
    /// Host with port if given; `None` for the runtime's default registry.
    pub registry: Option<String>,
    /// Name in the registry, such as `team/api`.
    pub name: String,
    /// The image tag. Defaults to `latest` if there is no digest, because pulling without a tag
    /// would fetch all tags.
    pub tag: Option<String>,
    /// Content digest, such as `sha256:...`.
    pub digest: Option<String>,
}

impl ImageRef {
    /// Parses a reference. `host:5000/img` has a port and no tag.
    ///
    /// # Errors
    /// The error names the invalid part.
    pub fn parse(text: &str) -> Result<Self, ValueError> {
        let reject = |problem: &str| ValueError::new(problem, REFERENCE_SYNTAX);
        if text.contains("://") {
            return Err(reject("must not include a scheme such as https://"));
        }

        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) if is_digest(digest) => (rest, Some(digest)),
            Some(_) => {
                return Err(reject(
                    "has an invalid digest (expected sha256:<64 hexadecimal digits>)",
                ));
            }
            None => (text, None),
        };

        let (registry, rest) = match rest.split_once('/') {
            Some((first, rest)) if names_host(first) => (Some(first), rest),
            _ => (None, rest),
        };
        let (name, tag) = match rest.split_once(':') {
            Some((name, tag)) if is_tag(tag) => (name, Some(tag)),
            Some(_) => {
                return Err(reject(
                    "has an invalid tag (expected 1 to 128 characters of [A-Za-z0-9_.-])",
                ));
            }
            None => (rest, None),
        };

        if registry.is_some_and(|text| !without_port(text).is_some_and(is_registry_host)) {
            return Err(reject("has an invalid registry (expected HOST[:PORT])"));
        }
        if !name.split('/').all(is_component) {
            return Err(reject(
                "has an invalid repository name (expected [a-z0-9] separated by . _ __ - or /)",
            ));
        }
        if registry.map_or(0, str::len) + name.len() > NAME_MAX {
            return Err(reject("has a name longer than 255 bytes"));
        }

        let tag = if digest.is_none() {
            Some(tag.unwrap_or("latest"))
        } else {
            tag
        };
        Ok(Self {
            registry: registry.map(str::to_owned),
            name: name.to_owned(),
            tag: tag.map(str::to_owned),
            digest: digest.map(str::to_owned),
        })
    }

    /// Normalizes the reference as Docker lists it: Docker Hub prefixes are dropped, as is the tag
    /// if there is a digest.
    #[must_use]
    pub fn listed(mut self) -> Self {
        let is_default =
            |registry: &String| ["docker.io", "index.docker.io"].contains(&&**registry);
        self.registry.take_if(|registry| is_default(registry));
        if self.registry.is_none()
            && let Some(name) = self.name.strip_prefix("library/")
        {
            self.name = name.to_owned();
        }
        self.tag.take_if(|_| self.digest.is_some());
        self
    }

    /// Returns the retention tag for an image pulled by digest. Without a tag, `docker image prune`
    /// would remove it once its component scales to zero.
    pub fn kept(self) -> Option<Self> {
        let digest = self.digest.as_ref()?;
        let digits = digest.split_once(':')?.1.get(..RETENTION_TAG_DIGITS)?;
        let tag = Some(format!("{RETENTION_TAG_PREFIX}{digits}"));
        Some(Self {
            tag,
            digest: None,
            ..self.listed()
        })
    }

    /// Whether the tag was produced by [`Self::kept`].
    pub fn is_kept(&self) -> bool {
        let digits = self
            .tag
            .as_ref()
            .and_then(|tag| tag.strip_prefix(RETENTION_TAG_PREFIX));
        digits.is_some_and(|digits| {
            digits.len() == RETENTION_TAG_DIGITS && digits.bytes().all(|b| b.is_ascii_hexdigit())
        })
    }
}

impl fmt::Display for ImageRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(registry) = &self.registry {
            write!(f, "{registry}/")?;
        }
        f.write_str(&self.name)?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        if let Some(digest) = &self.digest {
            write!(f, "@{digest}")?;
        }
        Ok(())
    }
}

/// Whether the first path segment is a registry host, by Docker's rule.
fn names_host(first: &str) -> bool {
    first == "localhost"
        || first.contains(['.', ':'])
        || first.contains(|c: char| c.is_ascii_uppercase())
}

fn is_registry_host(host: &str) -> bool {
    if let Some(inner) = host.strip_prefix('[') {
        return inner
            .strip_suffix(']')
            .is_some_and(|inner| inner.parse::<Ipv6Addr>().is_ok());
    }
    host.split('.').all(|label| {
        let ends = !label.starts_with('-') && !label.ends_with('-');
        !label.is_empty()
            && ends
            && label
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-')
    })
}

/// Whether `text` is a valid path component of an image name: lowercase letters and digits, joined
/// by `.`, `_`, `__` or any number of `-`.
fn is_component(text: &str) -> bool {
    let outer = |b: Option<&u8>| b.is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let bytes = text.as_bytes();
    let allowed = |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"._-".contains(b);
    let joined =
        |run: &[u8]| matches!(run, b"" | b"." | b"_" | b"__") || run.iter().all(|b| *b == b'-');
    outer(bytes.first())
        && outer(bytes.last())
        && bytes.iter().all(allowed)
        && bytes
            .split(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
            .all(joined)
}

fn is_tag(text: &str) -> bool {
    let inner = |b: u8| b.is_ascii_alphanumeric() || b"_.-".contains(&b);
    (1..=TAG_MAX).contains(&text.len()) && !text.starts_with(['.', '-']) && text.bytes().all(inner)
}

fn is_digest(text: &str) -> bool {
    let Some((algorithm, hex)) = text.split_once(':') else {
        return false;
    };
    let length = match algorithm {
        "sha256" => 64,
        "sha384" => 96,
        "sha512" => 128,
        _ => return false,
    };
    hex.len() == length
        && hex
            .bytes()
            .all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
}

/// When the cluster looks up a project's image tags, and deploys those that have moved.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct UpdatePolicy {
    /// A cron schedule in UTC. Absent if the images do not update themselves. A preview ignores it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The value of `maelctl deploy --update`, which is remembered for the next release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flag: Option<String>,
    /// Whether a component follows its tag. By default it does, unless a service with that tag keeps data
    /// in a volume.
    #[serde(skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub follows: std::collections::BTreeMap<String, bool>,
}

impl UpdatePolicy {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The fields of a definition that say which image its tag stands for.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImagePin {
    /// As `NAME@DIGEST`. Absent if the tag has not been resolved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<String>,
    /// `cluster` for an upload, and `local` for a node's own image. Absent for a registry's image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull: Option<String>,
}

impl ImagePin {
    pub fn new(pinned: String, pull: Option<&str>) -> Self {
        Self {
            pinned: Some(pinned),
            pull: pull.map(str::to_owned),
        }
    }

    pub fn of(doc: &serde_json::Value) -> Self {
        let pull = doc["pull"].as_str();
        Self {
            pinned: doc["pinned"].as_str().map(str::to_owned),
            pull: pull
                .filter(|it| ["cluster", "local"].contains(it))
                .map(str::to_owned),
        }
    }

    /// Replaces the pin of a definition.
    pub fn apply(&self, doc: &mut serde_json::Value) {
        let had_origin = Self::of(doc).pull.is_some();
        let Some(fields) = doc.as_object_mut() else {
            return;
        };
        fields.remove("pinned");
        fields.extend(
            self.pinned
                .clone()
                .map(|it| ("pinned".to_owned(), it.into())),
        );

        if let Some(pull) = &self.pull {
            if let Some(serde_json::Value::Object(long_form)) = fields.get_mut("image") {
                long_form.remove("pull");
            }
            fields.insert("pull".to_owned(), pull.as_str().into());
        } else if had_origin {
            fields.remove("pull");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_port_is_not_a_tag() {
        let image = ImageRef::parse("host:5000/img").expect("a reference");
        assert_eq!(image.registry.as_deref(), Some("host:5000"));
        assert_eq!(image.to_string(), "host:5000/img:latest");
    }

    #[test]
    fn image_pulled_by_digest_gets_a_retention_tag() {
        let digest = format!("sha256:{}", "0a".repeat(32));
        for (text, kept) in [
            (
                "host:5000/team/api:v2",
                "host:5000/team/api:maelstrom-0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a",
            ),
            (
                "docker.io/library/nginx",
                "nginx:maelstrom-0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a",
            ),
        ] {
            let image = ImageRef::parse(&format!("{text}@{digest}")).expect("a reference");
            let found = image.kept().expect("it has a digest");
            assert_eq!(found.to_string(), kept);
            assert!(found.is_kept());
        }
        for text in ["nginx:1", "nginx:maelstrom-1", "nginx:maelstrom-latest-one"] {
            let image = ImageRef::parse(text).expect("a reference");
            assert!(!image.is_kept() && image.kept().is_none(), "{text}");
        }
    }

    #[test]
    fn all_reference_parts_round_trip() {
        let digest = format!("sha256:{}", "0a".repeat(32));
        for text in [
            "nginx:1",
            "localhost/a/b:v1",
            "ghcr.io/o/r_x__y.z--w:T_1.2-3",
            "[::1]:5000/i:1",
        ] {
            assert_eq!(ImageRef::parse(text).expect(text).to_string(), text);
        }
        let full = format!("host:5000/team/api:v2@{digest}");
        let image = ImageRef::parse(&full).expect("a reference");
        assert_eq!(
            (image.name.as_str(), image.tag.as_deref()),
            ("team/api", Some("v2"))
        );
        assert_eq!(image.to_string(), full);
        let bare = ImageRef::parse(&format!("nginx@{digest}")).expect("a reference");
        assert_eq!(bare.tag, None);
    }

    #[test]
    fn invalid_references_are_rejected() {
        let long = format!("a/{}", "b".repeat(255));
        let refused = [
            "",
            ":",
            "a:",
            "a:b:c",
            "a b",
            "Nginx",
            "a/",
            "/a",
            "a//b",
            "a@",
            "a@sha256:12",
            "-a",
            "a___b",
        ];
        for text in refused.into_iter().chain([
            "h:0/a",
            "h:99999/a",
            "https://h/a",
            "h_x.y/a",
            "a..b",
            "é",
            &long,
        ]) {
            let refusal = ImageRef::parse(text).expect_err(text);
            assert_eq!(refusal.allowed, REFERENCE_SYNTAX);
        }
    }

    proptest! {
        #[test]
        fn parse_never_panics_and_is_idempotent(text in "[a-zA-Z0-9:/@._\\[\\]-]{0,40}|\\PC{0,40}") {
            if let Ok(image) = ImageRef::parse(&text) {
                prop_assert_eq!(ImageRef::parse(&image.to_string()).ok(), Some(image));
            }
        }
    }
}
