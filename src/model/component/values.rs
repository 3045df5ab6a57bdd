//! Parsers for individual component field values.

use std::num::NonZeroU32;

use maelstrom_base::id::{ComponentName, NameError};
use serde_json::Value;

use crate::constraint::Constraint;
use crate::fields::ToDocValue;
use crate::image::ImageRef;
use crate::reader::{Errors, Field};
use crate::source::header_name;
use crate::units::parse_thousandths;
use crate::validation::ValueError;
use crate::{address, cfg};

/// Maximum CPU limit in cores, above any available machine.
const CORES_MAX: u32 = 4_096;

/// Signals conventionally used to stop a process. `SIGWINCH` is Apache's graceful stop.
pub(super) const STOP_SIGNALS: [&str; 9] = [
    "SIGTERM", "SIGINT", "SIGQUIT", "SIGHUP", "SIGKILL", "SIGABRT", "SIGUSR1", "SIGUSR2",
    "SIGWINCH",
];

/// The prefix of the labels by which Maelstrom recognizes its containers.
const RESERVED_LABEL_PREFIX: &str = "maelstrom";

/// Parses a component name.
pub(crate) fn component_name(text: &str) -> Result<ComponentName, ValueError> {
    text.parse().map_err(|error: NameError| {
        let text = error.to_string();
        let problem = text.split(';').next().unwrap_or_default();
        ValueError::new(problem, "[a-z0-9][a-z0-9_-]*, at most 60 bytes")
    })
}

/// Canonicalizes an image reference.
pub(super) fn image(text: &str) -> Result<String, ValueError> {
    ImageRef::parse(text).map(|image| image.to_string())
}

/// Extracts the digest from `IMAGE@DIGEST`. Returns `None` if the image differs from `reference`,
/// e.g. after the tag was edited.
pub(super) fn digest(text: &str, reference: &str) -> Result<Option<String>, ValueError> {
    let mut pinned = ImageRef::parse(text)?;
    let form = "IMAGE@sha256:<64 hexadecimal digits>";
    let digest = pinned
        .digest
        .take()
        .ok_or_else(|| ValueError::new("has no digest", form))?;
    // A missing tag defaults to `latest`, as in the `image` field.
    Ok((image(&pinned.to_string())? == reference).then_some(digest))
}

/// Parses a function's handler name, which its runtime interprets.
pub(super) fn handler(text: &str) -> Result<String, ValueError> {
    let fits = (1..=255).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_graphic());
    let form = "1 to 255 visible ASCII characters, such as app.handler";
    fits.then(|| text.to_owned())
        .ok_or_else(|| ValueError::new("is not a valid handler name", form))
}

/// Validates the name of an environment variable.
pub(super) fn variable(name: &str) -> Result<String, ValueError> {
    cfg::check_variable(name).map(|()| name.to_owned())
}

/// Parses `0.5` or `500m` into millicores.
pub(super) fn cpu(text: &str) -> Result<NonZeroU32, ValueError> {
    let thousandths = match text.strip_suffix('m') {
        Some(number) => parse_thousandths(number)
            .filter(|n| n % 1000 == 0)
            .map(|n| n / 1000),
        // YAML writes a half as `.5`, too.
        None if text.starts_with('.') => parse_thousandths(&format!("0{text}")),
        None => parse_thousandths(text),
    };
    let fits = |n: u64| {
        let n = u32::try_from(n).ok().filter(|n| *n <= CORES_MAX * 1000);
        n.and_then(NonZeroU32::new)
    };
    thousandths.and_then(fits).ok_or_else(|| {
        let allowed = format!("0.001 to {CORES_MAX} cores, such as 0.5 or 500m");
        ValueError::new("is not a valid number of CPU cores", allowed)
    })
}

/// Parses a stop signal name, case-insensitively and with an optional `SIG` prefix.
pub(super) fn signal(text: &str) -> Result<String, ValueError> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let found = STOP_SIGNALS
        .iter()
        .find(|known| known.strip_prefix("SIG") == Some(name));
    found
        .map(|known| (*known).to_owned())
        .ok_or_else(|| ValueError::new("is not a supported stop signal", STOP_SIGNALS.join(", ")))
}

/// Parses the `Host` header value of a health check. Wildcards are rejected.
pub(super) fn health_host(text: &str) -> Result<String, ValueError> {
    let host = address::parse_host(text)?;
    if host.starts_with('*') {
        return Err(ValueError::new(
            "must not contain a wildcard (a health check requires a specific hostname)",
            "a hostname such as shop.example",
        ));
    }
    Ok(host)
}

/// Parses a health check header name other than `Host`.
pub(super) fn health_header(text: &str) -> Result<String, ValueError> {
    let name = header_name(text)?;
    if name == "host" {
        return Err(ValueError::new(
            "cannot be set as a custom health check header",
            "health.host",
        ));
    }
    Ok(name)
}

pub(super) fn constraints(field: &Field<'_>, e: &mut Errors) -> Vec<Constraint> {
    let form = "a list of constraints such as zone=a";
    let mut all = field.list(e, form, str::parse::<Constraint>);
    all.sort();
    all.dedup();
    all
}

impl ToDocValue for Constraint {
    fn written(&self) -> Value {
        self.to_string().into()
    }
}

pub(super) fn log_driver(text: &str) -> Result<String, ValueError> {
    let inner = |b: u8| b.is_ascii_alphanumeric() || b"._/:-".contains(&b);
    let form = "a Docker logging driver, such as json-file or journald";
    let fits = (1..=255).contains(&text.len()) && text.bytes().all(inner);
    fits.then(|| text.to_owned())
        .ok_or_else(|| ValueError::new("is not a valid log driver name", form))
}

/// Validates a container label key, rejecting the reserved prefix.
pub(super) fn label(text: &str) -> Result<String, ValueError> {
    let key = key(text, "a label key")?;
    if key.to_ascii_lowercase().starts_with(RESERVED_LABEL_PREFIX) {
        return Err(ValueError::new(
            "is a label reserved by Maelstrom",
            "a key that does not start with `maelstrom`",
        ));
    }
    Ok(key)
}

/// Validates a key that is passed to the container runtime: visible ASCII without whitespace or
/// `=`.
pub(super) fn key(key: &str, what: &str) -> Result<String, ValueError> {
    let fits =
        (1..=255).contains(&key.len()) && key.bytes().all(|b| b.is_ascii_graphic() && b != b'=');
    if !fits {
        let form = format!("{what} (1 to 255 visible ASCII characters, excluding `=`)");
        return Err(ValueError::new(
            "is empty, too long or contains an invalid character",
            form,
        ));
    }
    Ok(key.to_owned())
}
