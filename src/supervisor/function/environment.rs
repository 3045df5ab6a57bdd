//! AWS Lambda environment variables.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;
use std::path::Path;

use crate::clock::Timestamp;
use crate::settings::FunctionSettings;

use super::id;

/// The variables that tell the AWS SDKs where to find credentials.
const CREDENTIAL_VARIABLES: [&str; 11] = [
    "AWS_ACCESS_KEY",
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_PROFILE",
    "AWS_DEFAULT_PROFILE",
    "AWS_CONFIG_FILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT",
];

/// Builds the function's environment. Reserved variables are always set; the rest are defaults that
/// the user can override.
pub(super) fn variables(
    function: &FunctionSettings,
    command: &[OsString],
    api: SocketAddr,
) -> BTreeMap<OsString, OsString> {
    let dir = std::env::current_dir().unwrap_or_default();
    let region = region();
    let name = &function.name;
    let date = Timestamp::now().iso_seconds()[..10].replace('-', "/");
    let handler = match &function.handler {
        Some(handler) => handler.into(),
        None => command.last().cloned().unwrap_or_default(),
    };

    let fixed: [(&str, OsString); 8] = [
        ("AWS_LAMBDA_FUNCTION_NAME", name.into()),
        ("AWS_LAMBDA_FUNCTION_VERSION", "$LATEST".into()),
        (
            "AWS_LAMBDA_FUNCTION_MEMORY_SIZE",
            function.memory_mb.to_string().into(),
        ),
        (
            "AWS_LAMBDA_LOG_GROUP_NAME",
            format!("/aws/lambda/{name}").into(),
        ),
        (
            "AWS_LAMBDA_LOG_STREAM_NAME",
            format!("{date}/[$LATEST]{:016x}{:016x}", id::random(), id::random()).into(),
        ),
        ("AWS_LAMBDA_INITIALIZATION_TYPE", "on-demand".into()),
        ("AWS_LAMBDA_RUNTIME_API", api.to_string().into()),
        ("_HANDLER", handler),
    ];

    let defaults: [(&str, OsString); 12] = [
        ("AWS_REGION", region.clone().into()),
        ("AWS_DEFAULT_REGION", region.into()),
        ("AWS_EXECUTION_ENV", "AWS_Lambda_Image".into()),
        ("AWS_XRAY_CONTEXT_MISSING", "LOG_ERROR".into()),
        ("AWS_XRAY_DAEMON_ADDRESS", "127.0.0.1:2000".into()),
        ("_AWS_XRAY_DAEMON_ADDRESS", "127.0.0.1".into()),
        ("_AWS_XRAY_DAEMON_PORT", "2000".into()),
        ("LAMBDA_TASK_ROOT", dir.into()),
        ("LAMBDA_RUNTIME_DIR", "/var/runtime".into()),
        ("LANG", "en_US.UTF-8".into()),
        ("PATH", "/usr/local/bin:/usr/bin:/bin:/opt/bin".into()),
        ("TZ", ":UTC".into()),
    ];

    let mut variables = BTreeMap::new();
    for (name, value) in defaults {
        if std::env::var_os(name).is_none_or(|value| value.is_empty()) {
            variables.insert(name.into(), value);
        }
    }
    variables.extend(fixed.map(|(name, value)| (name.into(), value)));

    if function.concurrency > 1 {
        let concurrency = function.concurrency.to_string();
        variables.insert("AWS_LAMBDA_MAX_CONCURRENCY".into(), concurrency.into());
    }

    // The SDKs send no request without credentials, although the Invoke API needs none.
    if lacks_credentials(function.is_metadata_blocked, |name| std::env::var_os(name)) {
        for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
            variables.insert(name.into(), "maelstrom-placeholder".into());
        }
    }

    variables.extend(no_proxy(|name| std::env::var_os(name)));
    variables
}

/// Whether the AWS SDKs cannot find credentials, so that placeholders hide neither a profile nor an
/// instance role.
fn lacks_credentials(
    is_metadata_blocked: bool,
    variable: impl Fn(&str) -> Option<OsString>,
) -> bool {
    let is_set = |name| variable(name).is_some_and(|value| !value.is_empty());
    let has_profile = variable("HOME").is_some_and(|home| Path::new(&home).join(".aws").exists());
    let is_metadata_disabled = variable("AWS_EC2_METADATA_DISABLED")
        .is_some_and(|value| value.eq_ignore_ascii_case("true"));
    (is_metadata_blocked || is_metadata_disabled)
        && !has_profile
        && !CREDENTIAL_VARIABLES.into_iter().any(is_set)
}

/// Returns the AWS region reported to the function.
pub(super) fn region() -> String {
    let set = |name| std::env::var(name).ok().filter(|region| !region.is_empty());
    set("AWS_REGION")
        .or_else(|| set("AWS_DEFAULT_REGION"))
        .unwrap_or_else(|| "us-east-1".to_owned())
}

/// Extends `NO_PROXY` if a proxy is configured. Older Java and .NET clients would otherwise proxy
/// even Runtime API calls.
fn no_proxy(variable: impl Fn(&str) -> Option<OsString>) -> Vec<(OsString, OsString)> {
    let has_proxy = variable("HTTP_PROXY")
        .or_else(|| variable("http_proxy"))
        .is_some();
    if !has_proxy {
        return Vec::new();
    }

    let names = ["NO_PROXY", "no_proxy"].into_iter();
    let extended = names.map(|name| {
        let mut hosts = variable(name).unwrap_or_default();
        if !hosts.is_empty() {
            hosts.push(OsStr::new(","));
        }
        hosts.push("127.0.0.1");
        (name.into(), hosts)
    });
    extended.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_credentials_hide_no_real_ones() {
        let home = tempfile::tempdir().expect("a directory");
        let lacks = |is_blocked, set: &[(&str, &str)]| {
            lacks_credentials(is_blocked, |name| match name {
                "HOME" => Some(home.path().into()),
                _ => Some(set.iter().find(|pair| pair.0 == name)?.1.into()),
            })
        };
        assert!(lacks(true, &[]) && lacks(true, &[("AWS_PROFILE", "")]));
        assert!(lacks(false, &[("AWS_EC2_METADATA_DISABLED", "True")]));
        assert!(!lacks(false, &[]) && !lacks(false, &[("AWS_EC2_METADATA_DISABLED", "false")]));
        for name in CREDENTIAL_VARIABLES {
            assert!(!lacks(true, &[(name, "x")]), "{name}");
        }
        std::fs::create_dir(home.path().join(".aws")).expect("created");
        assert!(!lacks(true, &[]));
    }

    #[test]
    fn calls_of_the_runtime_api_bypass_a_proxy() {
        let set = |name: &str| match name {
            "http_proxy" => Some("http://proxy:3128".into()),
            "NO_PROXY" => Some("intranet".into()),
            _ => None,
        };
        let pairs = [
            ("NO_PROXY", "intranet,127.0.0.1"),
            ("no_proxy", "127.0.0.1"),
        ];
        let expected = pairs.map(|(name, hosts)| (name.into(), hosts.into()));
        assert_eq!(no_proxy(set), expected);
        assert_eq!(no_proxy(|_| None), []);
    }
}
