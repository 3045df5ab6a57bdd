//! Decodes the text files that users write.

use std::io::{self, Read};
use std::ops::Deref;

/// Maximum size of a text file in bytes. For comparison, the largest of 98 real-world Compose files is
/// 30 KiB.
pub const FILE_MAX: u64 = 4 << 20;

/// The content of a file: UTF-8, unless a byte order mark says UTF-16.
///
/// Invalid bytes become U+FFFD, which does no harm in a comment. A reader must [`Self::check`] the
/// parts that it uses.
#[derive(Default)]
pub struct Text {
    content: String,
    has_invalid_bytes: bool,
    is_utf16: bool,
}

/// A part of a [`Text`] had invalid bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the text is not valid UTF-8; save the file with that encoding")]
pub struct InvalidText;

impl Text {
    pub fn decode(bytes: &[u8]) -> Self {
        let (content, encoding, has_invalid_bytes) = encoding_rs::UTF_8.decode(bytes);
        Self {
            content: content.into_owned(),
            has_invalid_bytes,
            is_utf16: encoding != encoding_rs::UTF_8,
        }
    }

    /// Decodes all of `file`.
    ///
    /// # Errors
    /// It cannot be read, or is larger than [`FILE_MAX`].
    pub fn read(file: impl Read) -> io::Result<Self> {
        let mut bytes = Vec::new();
        file.take(FILE_MAX + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > FILE_MAX {
            return Err(io::Error::other(format!(
                "the file exceeds the size limit of {FILE_MAX} bytes"
            )));
        }
        Ok(Self::decode(&bytes))
    }

    /// Checks a name or value that was parsed from this text.
    ///
    /// # Errors
    /// It is not what the file has, because that has invalid bytes.
    pub fn check(&self, part: &str) -> Result<(), InvalidText> {
        if self.has_invalid_bytes && part.contains(char::REPLACEMENT_CHARACTER) {
            return Err(InvalidText);
        }
        Ok(())
    }

    pub fn is_utf16(&self) -> bool {
        self.is_utf16
    }

    /// The 1-based number of the line that has the byte at `offset`.
    pub fn line_at(&self, offset: usize) -> usize {
        let before = self.content.bytes().take(offset);
        1 + before.filter(|byte| *byte == b'\n').count()
    }
}

impl From<&str> for Text {
    fn from(text: &str) -> Self {
        Self::decode(text.as_bytes())
    }
}

impl Deref for Text {
    type Target = str;
    fn deref(&self) -> &str {
        &self.content
    }
}

/// Omits the content, which may have secrets.
impl std::fmt::Debug for Text {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Text").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        for bytes in [
            &b"a\xc3\xbc"[..],
            b"\xef\xbb\xbfa\xc3\xbc",
            b"\xff\xfea\0\xfc\0",
            b"\xfe\xff\0a\0\xfc",
        ] {
            assert_eq!(&*Text::decode(bytes), "aü");
        }
    }

    #[test]
    fn only_the_parts_with_invalid_bytes_are_refused() {
        let text = Text::decode(b"ok f\xfcr");
        let checked: Vec<_> = text.split(' ').map(|part| text.check(part)).collect();
        assert_eq!(checked, [Ok(()), Err(InvalidText)]);

        let typed = Text::from("\u{fffd}");
        assert_eq!(typed.check(&typed), Ok(()));
    }

    #[test]
    fn an_endless_file_is_refused_with_the_limit() {
        let error = Text::read(io::repeat(b'#')).expect_err("too large");
        assert!(error.to_string().contains(&FILE_MAX.to_string()));
        assert!(Text::read(io::repeat(b'#').take(FILE_MAX)).is_ok());
    }
}
