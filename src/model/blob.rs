//! Content-addressed blobs that a project uploads, such as configuration files and image layers.
//! Each is identified by its SHA-256 digest, so it is immutable and all replicas are equivalent.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::component::{Component, PullPolicy, VolumeKind, Workload};
use crate::seed::Seed;
use crate::validation::ValueError;

/// Name of the single top-level file or directory in the archive of a `files` mount.
pub const CONTENT_ENTRY: &str = "content";

/// Top-level directory of a volume archive, with one subdirectory per volume.
pub const VOLUMES: &str = "volumes";

/// The largest [`Manifest`] in bytes. An image has at most 127 layers of 74 bytes each.
pub const MANIFEST_MAX: u64 = 64 * 1024;

/// The SHA-256 digest of a blob, written as `sha256:` and 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest(pub [u8; 32]);

impl Digest {
    /// Hashes all of `content`.
    pub fn of(mut content: impl std::io::Read) -> std::io::Result<Self> {
        let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
        let mut buffer = vec![0; 1 << 16];
        while let read @ 1.. = content.read(&mut buffer)? {
            hash.update(&buffer[..read]);
        }
        let mut digest = Self([0; 32]);
        digest.0.copy_from_slice(hash.finish().as_ref());
        Ok(digest)
    }

    /// Returns the 64 hexadecimal digits.
    pub fn hex(&self) -> String {
        hex::encode(self.0)
    }

    /// Parses the result of [`Self::hex`].
    pub fn from_hex(digits: &str) -> Option<Self> {
        let digest = Self(hex::FromHex::from_hex(digits).ok()?);
        // Reject uppercase hex digits, because only lowercase is canonical.
        (digest.hex() == digits).then_some(digest)
    }
}

impl FromStr for Digest {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let digest = text.strip_prefix("sha256:").and_then(Self::from_hex);
        digest.ok_or_else(|| {
            ValueError::new(
                "is not a valid digest",
                "sha256: followed by 64 hexadecimal digits",
            )
        })
    }
}

impl TryFrom<String> for Digest {
    type Error = ValueError;

    fn try_from(text: String) -> Result<Self, ValueError> {
        text.parse()
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.to_string()
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Lists an image's blobs. Stored as a JSON blob itself, whose digest identifies the image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The configuration of the image, as Docker writes it.
    pub config: Digest,
    /// Layer tar archives, base layer first.
    pub layers: Vec<Digest>,
}

impl Manifest {
    pub fn blobs(&self) -> impl Iterator<Item = Digest> {
        [self.config].into_iter().chain(self.layers.iter().copied())
    }
}

/// An image or archive referenced by a definition. Usable only when all its blobs are present.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Artifact {
    /// An image, by the digest of its [`Manifest`].
    Image(Digest),
    /// The digest of a tar archive, or of its index.
    Archive(Digest),
}

impl Artifact {
    pub fn digest(self) -> Digest {
        let (Self::Image(digest) | Self::Archive(digest)) = self;
        digest
    }
}

impl Component {
    /// Returns the artifacts that instances need from the blob store.
    pub fn artifacts(&self) -> Vec<Artifact> {
        let pinned = match &self.workload {
            Workload::Image(image) if image.pull == PullPolicy::Cluster => image.pinned.as_deref(),
            Workload::Image(_) => None,
            Workload::Command(command) => {
                return command.files.map(Artifact::Archive).into_iter().collect();
            }
        };

        let image = pinned.and_then(|digest| digest.parse().ok());
        let files = self
            .volumes
            .iter()
            .filter(|volume| volume.kind == VolumeKind::Files)
            .filter_map(|volume| volume.source.parse().ok());
        let all = image.map(Artifact::Image).into_iter();
        let seeds = self.volumes.iter().filter_map(|volume| volume.seed);
        all.chain(files.map(Artifact::Archive))
            .chain(seeds.flat_map(Seed::artifacts))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_digest_in_its_canonical_form_is_read() {
        let digest = Digest(std::array::from_fn(|index| index as u8 * 8));
        assert_eq!(digest.to_string().parse(), Ok(digest));
        let upper = digest.hex().to_uppercase();
        let path = "../".repeat(21) + "a";
        for wrong in [&upper, &path, &"+1".repeat(32), &"é".repeat(32), ""] {
            assert!(format!("sha256:{wrong}").parse::<Digest>().is_err());
        }
    }
}
