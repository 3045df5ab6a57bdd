//! Reads the password and token files of routes.
//!
//! A line grants access only if it is certain to be a credential. Taking a hash or a lock mark for a
//! plain password would let in anybody who has seen it, or guesses it.

use std::borrow::Cow;

use encoding_rs::Encoding;
use maelstrom_model::Source;
use maelstrom_model::cfg::CfgName;
use maelstrom_model::source::Trigger;
use ring::digest::{SHA256, digest};

/// Highest accepted bcrypt cost, which takes about one second.
const COST_MAX: u32 = 14;

/// What a route reads from a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoginFile {
    /// The htpasswd file of `basic_auth`.
    Passwords,
    /// The file of `bearer_auth`, with one token per line.
    Tokens,
}

/// A line that a file must not have. The file is secret, so this has only the line's number.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadLine {
    #[error(
        "line {0} has no bcrypt hash with a cost of at most {COST_MAX}; replace it with the output of `htpasswd -nB USER`, or comment it out with `#`"
    )]
    Password(usize),
    #[error(
        "line {0} looks like a hash or a lock mark, so it is no token; replace it with the output of `openssl rand -hex 32`, or comment it out with `#`"
    )]
    Token(usize),
}

impl LoginFile {
    /// The files of a source, each with the name of its setting.
    pub fn of(source: &Source) -> impl Iterator<Item = (Self, &CfgName)> {
        let files = match &source.trigger {
            Trigger::Http(http) => [&http.guards.basic_auth, &http.guards.bearer_auth],
            Trigger::Tcp(_) | Trigger::Cron(_) | Trigger::Sqs(_) => [&None, &None],
        };
        let all = [Self::Passwords, Self::Tokens].into_iter().zip(files);
        all.filter_map(|(kind, name)| Some((kind, name.as_ref()?)))
    }

    /// Checks a file that no route has used yet. Its passwords must be bcrypt hashes.
    pub fn check_new(self, file: &[u8]) -> Result<(), BadLine> {
        self.check(file, |password| {
            matches!(password, Some(Password::Bcrypt(_)))
        })
    }

    /// Checks that a file which is in use locks nobody out.
    pub fn check_stored(self, file: &[u8]) -> Result<(), BadLine> {
        self.check(file, |password| password != Some(Password::Unusable))
    }

    /// `accepts` gets the password of each line, or `None` if the line has no user.
    fn check(self, file: &[u8], accepts: impl Fn(Option<Password>) -> bool) -> Result<(), BadLine> {
        for (number, line) in lines(&decoded(file)) {
            let password = || split(line).map(|(_, stored)| Password::of(stored));
            match self {
                Self::Passwords if !accepts(password()) => return Err(BadLine::Password(number)),
                Self::Tokens if is_marked(line) => return Err(BadLine::Token(number)),
                Self::Passwords | Self::Tokens => {}
            }
        }
        Ok(())
    }
}

/// What follows a user's name in a password file.
#[derive(PartialEq, Eq)]
pub(super) enum Password {
    Bcrypt(String),
    /// Only earlier versions have let a route get such a file.
    Plain(Vec<u8>),
    /// Nothing, a lock mark, or another hash.
    Unusable,
}

impl Password {
    fn of(stored: &[u8]) -> Self {
        let text = String::from_utf8_lossy(stored);
        let parts = text.parse::<bcrypt::HashParts>();
        if stored.starts_with(b"$2") && parts.is_ok_and(|parts| parts.get_cost() <= COST_MAX) {
            Self::Bcrypt(text.into_owned())
        } else if stored.is_empty() || is_marked(stored) || is_unmarked_hash(stored) {
            Self::Unusable
        } else {
            Self::Plain(stored.to_vec())
        }
    }
}

/// The passwords of `user`.
pub(super) fn passwords(file: &[u8], user: &[u8]) -> Vec<Password> {
    let text = decoded(file);
    let entries = lines(&text).filter_map(|(_, line)| split(line));
    let own = entries.filter(|(name, _)| *name == user);
    own.map(|(_, stored)| Password::of(stored)).collect()
}

pub(super) fn has_token(file: &[u8], token: &[u8]) -> bool {
    lines(&decoded(file)).any(|(_, line)| secrets_match(line, token) && !is_marked(line))
}

/// Splits `USER:PASSWORD`.
pub(super) fn split(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let colon = line.iter().position(|byte| *byte == b':')?;
    Some((&line[..colon], &line[colon + 1..]))
}

/// Compares digests, to prevent timing attacks.
pub(super) fn secrets_match(a: &[u8], b: &[u8]) -> bool {
    digest(&SHA256, a).as_ref() == digest(&SHA256, b).as_ref()
}

/// Honors a byte order mark. Without one the bytes stay as they are, which is how a client sends them.
fn decoded(file: &[u8]) -> Cow<'_, [u8]> {
    match Encoding::for_bom(file) {
        Some((encoding, _)) => encoding.decode(file).0.into_owned().into_bytes().into(),
        None => file.into(),
    }
}

/// The trimmed lines with their numbers, except blank ones and comments. A line ends with LF, CRLF or CR.
fn lines(text: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let all = text.split(|byte| *byte == b'\n').flat_map(|line| {
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        line.split(|byte| *byte == b'\r')
    });
    let numbered = (1..).zip(all.map(<[u8]>::trim_ascii));
    numbered.filter(|(_, line)| !line.is_empty() && !line.starts_with(b"#"))
}

/// Whether a text has a lock mark or names a hash: `$6$`, `{SSHA}`, or with quotes or a name before its
/// `$`, as in `pbkdf2_sha256$`.
fn is_marked(text: &[u8]) -> bool {
    match text {
        [b'!' | b'*' | b'$', ..] => true,
        [b'{', rest @ ..] => rest.contains(&b'}'),
        _ => text.len() >= 32 && text.split(|byte| *byte == b'$').count() > 2,
    }
}

/// Whether a password has the shape of a hash from `crypt` or `htdigest`.
fn is_unmarked_hash(stored: &[u8]) -> bool {
    let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'/');
    let digits = match stored {
        [b'_', rest @ ..] if rest.len() == 19 => rest,
        _ if stored.len() == 13 => stored,
        _ => &[],
    };
    // The last digit has only four bits, which spares most plain passwords of that length.
    let is_crypt = digits.iter().all(is_digit)
        && digits
            .last()
            .is_some_and(|it| b".26AEIMQUYcgkosw".contains(it));

    let is_md5 = |hash: &[u8]| hash.len() == 32 && hash.iter().all(u8::is_ascii_hexdigit);
    is_crypt || split(stored).is_some_and(|(_realm, hash)| is_md5(hash))
}

#[cfg(test)]
mod tests {
    use super::LoginFile::{Passwords, Tokens};
    use super::*;

    const BCRYPT: &str = "$2y$05$abcdefghijklmnopqrstuulzd.YqjLDl8lvpSmVj3De/fioSBHnUa";

    fn marked() -> Vec<String> {
        let fixed = [
            "!",
            "*",
            "!!",
            "!hush",
            "*LK*",
            "$apr1$a$b",
            "$y$j9T$a$b",
            "$argon2id$v=19$m=65536,t=3,p=4$c2FsdA$aGFzaA",
            "{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=",
            "{SSHA}DkMTwBl+a/3DQTxCYEApdUtNXGgdUac3",
            "{PLAIN}hush",
            "pbkdf2_sha256$600000$c2FsdA$aGFzaGhhc2g=",
        ];
        let damaged = [
            BCRYPT.replace('$', "$$"),
            BCRYPT.replace('$', "\\$"),
            BCRYPT.replace("$05$", "$15$"),
            format!("\"{BCRYPT}\""),
            format!("!{BCRYPT}"),
        ];
        fixed
            .map(str::to_owned)
            .into_iter()
            .chain(damaged)
            .collect()
    }

    #[test]
    fn a_hash_or_lock_mark_is_no_password_and_is_reported_with_its_line() {
        let unmarked = [
            "",
            "rqXexS6ZhobKA",
            "_J9..rasmBYk8r9AiWNc",
            "realm:939e7578ed9e3c518a452acee763bce9",
        ];
        for stored in marked().into_iter().chain(unmarked.map(str::to_owned)) {
            let file = format!("# staff\r\n\neve:{BCRYPT}\rann:{stored}\n").into_bytes();

            assert!(passwords(&file, b"ann") == [Password::Unusable], "{stored}");
            assert_eq!(Passwords.check_stored(&file), Err(BadLine::Password(4)));
            assert_eq!(Passwords.check_new(&file), Err(BadLine::Password(4)));
        }
    }

    #[test]
    fn a_plain_password_works_but_a_new_file_may_not_have_one() {
        let plain: [&[u8]; 7] = [
            b"hush",
            b"pa$$word",
            b"a:b!",
            b"{open",
            b"thirteenchar1",
            b"939e7578ed9e3c518a452acee763bce9",
            b"gr\xfcn",
        ];
        for password in plain {
            let file = [b"ann:", password].concat();

            assert!(passwords(&file, b"ann") == [Password::Plain(password.to_vec())]);
            assert_eq!(Passwords.check_stored(&file), Ok(()));
            assert_eq!(Passwords.check_new(&file), Err(BadLine::Password(1)));
        }
        assert_eq!(Passwords.check_new(b"ann"), Err(BadLine::Password(1)));
    }

    #[test]
    fn a_comment_hash_or_lock_mark_is_no_token() {
        let file = b"#\n # Tokens\n#old\n\nt0ken\n";
        assert_eq!(Tokens.check_new(file), Ok(()));
        for token in ["#", "# Tokens", "#old", "old", "", "t0ken"] {
            assert_eq!(has_token(file, token.as_bytes()), token == "t0ken");
        }

        for line in marked().iter().map(String::as_bytes) {
            assert!(!has_token(line, line));
            assert_eq!(Tokens.check_stored(line), Err(BadLine::Token(1)));
        }
    }

    #[test]
    fn encoding_and_line_ends_make_no_difference() {
        let saved = |text: String| {
            let marked = format!("\u{feff}{text}");
            let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            [text.into_bytes(), marked.into_bytes(), little, big]
        };

        for end in ["\n", "\r\n", "\r"] {
            for file in saved(format!("zoë:{BCRYPT}{end}# old{end}bob:{BCRYPT}{end}")) {
                assert_eq!(Passwords.check_new(&file), Ok(()));
                for user in ["zoë", "bob"].map(str::as_bytes) {
                    assert!(passwords(&file, user) == [Password::Bcrypt(BCRYPT.to_owned())]);
                }
            }
            for file in saved(format!("one{end}two{end}")) {
                assert!(has_token(&file, b"one") && has_token(&file, b"two"));
            }
        }
    }
}
