//! Verifies that an uploaded image contains the layers that its configuration names. `docker load`
//! skips a layer whose diff ID it already has, so a forged configuration could borrow the layers of
//! any image on the node.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::BlobStore;
use crate::model::blob::{Digest, Manifest};

/// The largest image configuration in bytes, as in containers/image.
const CONFIG_MAX: u64 = 4 << 20;

/// Limit on the decompressed bytes of an image, which bounds the work for a decompression bomb.
const DECOMPRESSED_MAX: u64 = 64 << 30;

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

#[derive(Deserialize)]
struct Config {
    rootfs: RootFs,
    #[serde(flatten)]
    others: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RootFs {
    #[serde(rename = "type")]
    _kind: IgnoredAny,
    #[serde(default)]
    diff_ids: Vec<Digest>,
}

impl BlobStore {
    /// Checks an image's layers against its diff IDs.
    ///
    /// # Errors
    /// They differ, or a blob is missing or malformed.
    pub fn verify_layers(&self, manifest: &Manifest) -> io::Result<()> {
        let mismatch = || {
            io::Error::other(
                "the image layers do not match the digests in the image configuration (`rootfs.diff_ids`)",
            )
        };
        let open = |digest| File::open(self.path(digest)).map(BufReader::new);
        let config: Config = serde_json::from_reader(open(manifest.config)?.take(CONFIG_MAX))?;
        // Docker matches JSON keys case-insensitively.
        let is_ambiguous = config
            .others
            .keys()
            .any(|key| key.to_uppercase() == "ROOTFS");
        if is_ambiguous || config.rootfs.diff_ids.len() != manifest.layers.len() {
            return Err(mismatch());
        }
        let mut budget = DECOMPRESSED_MAX;
        let pairs = manifest.layers.iter().zip(&config.rootfs.diff_ids);
        for (layer, diff_id) in pairs.filter(|(layer, diff_id)| layer != diff_id) {
            let mut file = open(*layer)?;
            let content: Box<dyn Read> = if file.fill_buf()?.starts_with(GZIP_MAGIC) {
                Box::new(flate2::bufread::MultiGzDecoder::new(file))
            } else if file.fill_buf()?.starts_with(ZSTD_MAGIC) {
                Box::new(zstd::Decoder::with_buffer(file)?)
            } else {
                return Err(mismatch());
            };
            let mut content = content.take(budget);
            if Digest::of(&mut content)? != *diff_id {
                return Err(mismatch());
            }
            budget = content.limit();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn layers_must_match_their_diff_ids() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::new(dir.path());
        let put = |bytes: &[u8]| {
            let (digest, mut blob) = (Digest::of(bytes).unwrap(), store.create(0).unwrap());
            blob.write(bytes).unwrap();
            store.keep(blob, digest).unwrap();
            digest
        };
        let (plain, mut gzip) = (&b"ours"[..], Vec::new());
        flate2::read::GzEncoder::new(plain, flate2::Compression::fast())
            .read_to_end(&mut gzip)
            .unwrap();
        let (ours, theirs) = (put(plain), put(b"theirs"));
        let rootfs = |ids: &[Digest]| json!({"type": "layers", "diff_ids": ids});
        for layer in [ours, put(&gzip), put(&zstd::encode_all(plain, 1).unwrap())] {
            let verify = |config: &Value| {
                store.verify_layers(&Manifest {
                    config: put(config.to_string().as_bytes()),
                    layers: vec![layer],
                })
            };
            verify(&json!({"os": "linux", "rootfs": rootfs(&[ours])})).unwrap();
            for forged in [
                json!({"rootfs": rootfs(&[theirs])}),
                json!({"rootfs": rootfs(&[ours, theirs])}),
                json!({"rootfs": rootfs(&[ours]), "Rootf\u{17f}": rootfs(&[theirs])}),
                json!({"rootfs": {"type": "layers", "diff_ids": [ours], "Diff_IDs": [theirs]}}),
            ] {
                assert!(verify(&forged).is_err(), "{forged}");
            }
        }
    }
}
