//! Encodes the cluster secret, cluster id and seed addresses as one string, stored in the node's
//! data directory. Operators distribute a `join::JoinToken` instead, which expires and omits the
//! secret.
//!
//! Encoding only; no key derivation or IO.

use std::fmt;
use std::str::FromStr;

use maelstrom_base::hash::hash64;
use maelstrom_base::id::ClusterId;
use ring::rand::{SecureRandom as _, SystemRandom};

/// The prefix of a [`Token`]. The digit is the format version.
const PREFIX: &str = "mael1-";

/// The lowercase Crockford Base32 alphabet, which omits easily confused characters.
const DIGITS: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";

/// The maximum number of seed addresses in a token. Three are enough to find a cluster. The count
/// must fit one byte.
pub(crate) const SEEDS_MAX: usize = 32;

/// The maximum length of a seed in bytes: a DNS name has at most 253, a port with its colon at most
/// 6. Must fit one byte.
pub(crate) const SEED_MAX: usize = 255;

/// Length of the trailing checksum in bytes. A truncated or mistyped token passes with probability
/// 2^-32.
const CHECKSUM_LEN: usize = 4;

/// The secret of a cluster. Anyone who has it can join as a node, so it is never logged: `Debug`
/// hides it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; 32]);

/// The system random number generator failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to generate a random cluster key")]
pub struct RngError;

impl Secret {
    /// Wraps bytes that were stored or received.
    #[must_use]
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// The bytes, for storing them (file mode 0600) and for deriving keys.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Creates a random secret.
    ///
    /// # Errors
    /// The system provides no random bytes.
    pub fn generate() -> Result<Self, RngError> {
        let mut bytes = [0; 32];
        SystemRandom::new().fill(&mut bytes).map_err(|_| RngError)?;
        Ok(Self(bytes))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(hidden)")
    }
}

/// Credentials and seed addresses for joining a cluster. `Display` exposes the secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    pub cluster: ClusterId,
    pub secret: Secret,
    /// Addresses of nodes of the cluster, as `host:port`. `Display` omits those beyond
    /// [`SEEDS_MAX`], and those longer than [`SEED_MAX`] bytes.
    pub seeds: Vec<String>,
}

/// Error parsing a join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The prefix is missing.
    #[error(
        "invalid join token: expected the prefix `mael`; create a token with `maelstromd token`"
    )]
    NotAToken,
    /// The prefix indicates a newer format version.
    #[error(
        "this join token is from a newer version of Maelstrom: upgrade Maelstrom on this host first"
    )]
    Newer,
    /// The payload is truncated or corrupt.
    #[error(
        "this join token is corrupt or truncated: copy the whole line that `maelstromd token` prints"
    )]
    Damaged,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = self.cluster.0.to_be_bytes().to_vec();
        bytes.extend(self.secret.as_bytes());
        f.write_str(&pack(PREFIX, bytes, &self.seeds))
    }
}

impl FromStr for Token {
    type Err = TokenError;
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let (bytes, seeds) = unpack(PREFIX, text, 8 + 32)?;
        let (cluster, secret) = bytes.split_first_chunk().ok_or(TokenError::Damaged)?;
        Ok(Self {
            cluster: ClusterId(u64::from_be_bytes(*cluster)),
            secret: Secret(secret.try_into().map_err(|_| TokenError::Damaged)?),
            seeds,
        })
    }
}

/// Encodes `bytes`, the seeds and a checksum as a token string.
pub(super) fn pack(prefix: &str, mut bytes: Vec<u8>, seeds: &[String]) -> String {
    for seed in seeds
        .iter()
        .filter(|seed| seed.len() <= SEED_MAX)
        .take(SEEDS_MAX)
    {
        bytes.push(u8::try_from(seed.len()).unwrap_or(u8::MAX));
        bytes.extend(seed.as_bytes());
    }
    bytes.extend(checksum(&bytes));
    format!("{prefix}{}", encode(&bytes))
}

/// The inverse of [`pack`]: returns the `length`-byte payload and the seeds.
pub(super) fn unpack(
    prefix: &str,
    text: &str,
    length: usize,
) -> Result<(Vec<u8>, Vec<String>), TokenError> {
    let text = text.trim().to_ascii_lowercase();
    let Some(rest) = text.strip_prefix(prefix) else {
        let version = text
            .strip_prefix("mael")
            .and_then(|rest| rest.split_once('-'));
        return Err(
            match version.and_then(|(version, _)| version.parse::<u32>().ok()) {
                Some(3..) => TokenError::Newer,
                _ => TokenError::NotAToken,
            },
        );
    };

    decode(rest)
        .and_then(|bytes| split(&bytes, length))
        .ok_or(TokenError::Damaged)
}

fn split(bytes: &[u8], length: usize) -> Option<(Vec<u8>, Vec<String>)> {
    let (body, sum) = bytes.split_at_checked(bytes.len().checked_sub(CHECKSUM_LEN)?)?;
    if sum != checksum(body) {
        return None;
    }

    let (head, mut rest) = body.split_at_checked(length)?;
    let mut seeds = Vec::new();
    while let Some((&length, after)) = rest.split_first() {
        let (seed, after) = after.split_at_checked(usize::from(length))?;
        seeds.push(String::from_utf8(seed.to_vec()).ok()?);
        rest = after;
    }
    (seeds.len() <= SEEDS_MAX).then(|| (head.to_vec(), seeds))
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    let [a, b, c, d, ..] = hash64(bytes).to_be_bytes();
    [a, b, c, d]
}

/// Encodes bytes in base 32, the highest bits first. The last digit is padded with zero bits.
fn encode(bytes: &[u8]) -> String {
    let bits = bytes.len() * 8;
    (0..bits.div_ceil(5))
        .map(|digit| {
            let value = (digit * 5..digit * 5 + 5).fold(0, |value, bit| {
                let byte = bytes.get(bit / 8).copied().unwrap_or(0);
                value << 1 | usize::from(byte >> (7 - bit % 8) & 1)
            });
            char::from(DIGITS[value])
        })
        .collect()
}

/// The inverse of [`encode`]. Rejects invalid characters and non-zero padding.
fn decode(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len() * 5 / 8);
    let mut value = 0_u32;
    let mut bits = 0_u32;
    for letter in text.bytes() {
        let digit = DIGITS.iter().position(|digit| *digit == letter)?;
        value = value << 5 | u32::try_from(digit).ok()?;
        bits += 5;
        if bits >= 8 {
            bits -= 8;
            bytes.push(u8::try_from(value >> bits & 0xff).ok()?);
        }
        value &= (1 << bits) - 1;
    }
    (value == 0 && bits < 5).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token(seeds: Vec<String>) -> Token {
        Token {
            cluster: ClusterId(0xfeed),
            secret: Secret::from_bytes([7; 32]),
            seeds,
        }
    }

    #[test]
    fn token_encoding_is_stable() {
        assert_eq!(
            token(vec!["a:1".into()]).to_string(),
            "mael1-0000000003zet1r70w3ge1r70w3ge1r70w3ge1r70w3ge1r70w3ge1r70w3ge1r70dgkmcapgxmpc"
        );
    }

    #[test]
    fn truncated_and_foreign_tokens_return_the_matching_error() {
        let text = token(vec!["10.0.0.1:7400".into(), "[::1]:7400".into()]).to_string();
        for end in PREFIX.len()..text.len() {
            assert_eq!(
                text[..end].parse::<Token>(),
                Err(TokenError::Damaged),
                "{end}"
            );
        }
        assert_eq!("mael3-abc".parse::<Token>(), Err(TokenError::Newer));
        assert_eq!("SWMTKN-1-abc".parse::<Token>(), Err(TokenError::NotAToken));
        assert_eq!(
            format!(" {} \n", text.to_uppercase()).parse(),
            Ok(token(vec!["10.0.0.1:7400".into(), "[::1]:7400".into()]))
        );
    }

    #[test]
    fn secrets_are_redacted_and_unique() {
        assert_eq!(
            format!("{:?}", Secret::from_bytes([9; 32])),
            "Secret(hidden)"
        );
        assert_ne!(
            Secret::generate().expect("randomness"),
            Secret::generate().expect("randomness")
        );
    }

    proptest! {
        #[test]
        fn token_round_trips(
            cluster in any::<u64>(), secret in any::<[u8; 32]>(),
            seeds in proptest::collection::vec("[a-z0-9.:\\[\\]]{0,60}", 0..6),
        ) {
            let token = Token { cluster: ClusterId(cluster), secret: Secret::from_bytes(secret), seeds };
            prop_assert_eq!(token.to_string().parse(), Ok(token));
        }

        #[test]
        fn parser_never_panics(text in ".{0,200}", digits in "[0-9a-z]{0,200}") {
            let _ = text.parse::<Token>();
            let _ = format!("{PREFIX}{digits}").parse::<Token>();
        }

        #[test]
        fn single_character_typo_is_detected(at in 6_usize..70, to in 0_usize..32) {
            let text = token(Vec::new()).to_string();
            let mut typed = text.into_bytes();
            prop_assume!(at < typed.len() && typed[at] != DIGITS[to]);
            typed[at] = DIGITS[to];
            prop_assert_eq!(String::from_utf8(typed).expect("valid text").parse::<Token>(), Err(TokenError::Damaged));
        }
    }
}
