//! Parses admin API addresses: `https://HOST:PORT`, `http://HOST:PORT`, `unix:/PATH` or
//! `ssh://USER@HOST`.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// The default admin API port.
const DEFAULT_PORT: u16 = 8374;

/// The address of a node's admin API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    Tcp {
        /// Host name or IP address, without IPv6 brackets.
        host: String,
        port: u16,
        /// Whether to use TLS. The CA comes from the token.
        is_tls: bool,
    },
    Unix(PathBuf),
    Ssh {
        /// The `ssh` destination argument: `HOST` or `USER@HOST`.
        destination: String,
        /// The SSH port. Defaults to the port in the user's `ssh` configuration.
        port: Option<u16>,
        /// Path of the node's socket on the remote host, if not the default.
        socket: Option<String>,
    },
}

/// An invalid node address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{problem}; use https://HOST:PORT, http://HOST:PORT, unix:/PATH or ssh://USER@HOST")]
pub struct TargetError {
    problem: String,
}

impl Target {
    /// The `Host` header value.
    pub(super) fn authority(&self) -> String {
        match self {
            Self::Tcp { host, port, .. } if host.contains(':') => format!("[{host}]:{port}"),
            Self::Tcp { host, port, .. } => format!("{host}:{port}"),
            Self::Unix(_) | Self::Ssh { .. } => "localhost".to_owned(),
        }
    }
}

impl FromStr for Target {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Self, TargetError> {
        let invalid = |problem: &str| TargetError {
            problem: problem.to_owned(),
        };

        if let Some(path) = text.strip_prefix("unix:") {
            let path = path.strip_prefix("//").unwrap_or(path);
            if !path.starts_with('/') {
                return Err(invalid("the socket path must be absolute"));
            }
            return Ok(Self::Unix(path.into()));
        }
        if let Some(rest) = text.strip_prefix("ssh://") {
            return ssh(rest).map_err(invalid);
        }

        let after_scheme = match text.split_once("://") {
            Some(("http" | "https", rest)) => rest,
            Some((scheme, _)) => return Err(invalid(&format!("unknown scheme {scheme:?}"))),
            None => text,
        };
        let rest = after_scheme.strip_suffix('/').unwrap_or(after_scheme);
        let authority: http::uri::Authority =
            rest.parse().map_err(|_| invalid("invalid host or port"))?;
        if authority.as_str().contains('@') {
            return Err(invalid(
                "credentials are not allowed in the URL (set `MAEL_TOKEN` instead)",
            ));
        }

        let bracketed = authority.host();
        let host = bracketed
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'))
            .unwrap_or(bracketed);
        if host.is_empty() {
            return Err(invalid("the host is missing"));
        }

        let has_port = authority.as_str().len() > authority.host().len();
        let port = match authority.port_u16() {
            Some(0) => return Err(invalid("the port cannot be 0")),
            Some(port) => port,
            None if has_port => return Err(invalid("the port is invalid")),
            None => DEFAULT_PORT,
        };

        Ok(Self::Tcp {
            host: host.to_owned(),
            port,
            is_tls: text.starts_with("https://"),
        })
    }
}

/// Parses `[USER@]HOST[:PORT][/SOCKET]`.
fn ssh(text: &str) -> Result<Target, &'static str> {
    let (address, path) = text.split_at(text.find('/').unwrap_or(text.len()));
    let (destination, port) = match address.rsplit_once(':') {
        Some((destination, port)) if !port.ends_with(']') => {
            let port = port.parse::<std::num::NonZeroU16>();
            (
                destination,
                Some(port.map_err(|_| "the port is invalid")?.get()),
            )
        }
        _ => (address, None),
    };

    // Prevent ssh option injection and remote shell injection.
    let is_plain = |text: &str| {
        text.bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"@._-:[]/%".contains(&b))
    };
    let host = destination.rsplit('@').next().unwrap_or_default();
    if host.is_empty()
        || [destination, host].iter().any(|part| part.starts_with('-'))
        || !is_plain(text)
    {
        return Err("invalid user or host");
    }

    Ok(Target::Ssh {
        destination: destination.to_owned(),
        port,
        socket: (path.len() > 1).then(|| path.to_owned()),
    })
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { is_tls: true, .. } => write!(f, "https://{}", self.authority()),
            Self::Tcp { .. } => write!(f, "http://{}", self.authority()),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
            Self::Ssh {
                destination,
                port,
                socket,
            } => {
                let port = port.map(|port| format!(":{port}")).unwrap_or_default();
                write!(
                    f,
                    "ssh://{destination}{port}{}",
                    socket.as_deref().unwrap_or_default()
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_round_trips() {
        for (given, full) in [
            ("http://127.0.0.1:8374", "http://127.0.0.1:8374"),
            ("http://a.example/", "http://a.example:8374"),
            ("localhost:1", "http://localhost:1"),
            ("http://[::1]:2", "http://[::1]:2"),
            ("unix:/run/m.sock", "unix:/run/m.sock"),
            ("unix:///run/m.sock", "unix:/run/m.sock"),
        ] {
            assert_eq!(given.parse::<Target>().expect("a target").to_string(), full);
        }
    }

    #[test]
    fn invalid_address_error_lists_allowed_forms() {
        for bad in [
            "",
            "http://",
            "ftp://a",
            "ftp://a:1",
            "unix:m.sock",
            "http://a:0",
            "http://a:99999",
            "http://u@a",
            "http://a/b",
        ] {
            let error = bad.parse::<Target>().expect_err(bad);
            assert!(
                error.to_string().contains("use https://HOST:PORT"),
                "{error}"
            );
        }
    }
}
