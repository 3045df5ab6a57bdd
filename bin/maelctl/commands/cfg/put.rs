//! `maelctl cfg put`: creates or replaces a setting.
//!
//! Never prints the value, not even in an error.

use maelstrom_admin::api::BODY_MAX;
use maelstrom_compose::{Diagnostics, read_env_file};
use maelstrom_model::cfg::{CfgName, VALUE_MAX};

use super::ScopeArgs;
use crate::cli::Precondition;
use crate::context::Context;
use crate::exit::Failure;
use crate::input;
use crate::local_project::report_diagnostics;

const EXAMPLES: &str = "\
Examples:
  maelctl cfg put LOG_LEVEL=debug
  maelctl cfg put -p shop LOG_LEVEL=debug
  maelctl cfg put -p shop worker.env:LOG_LEVEL=debug
  maelctl cfg put LOG_LEVEL=trace --component api
  maelctl cfg put TLS_KEY --secret --file /etc/ssl/private/api.key
  maelctl cfg put --env-file .env --component api --secret
  pass show db | maelctl cfg put DATABASE_URL --secret --file -
";

const AFTER_HELP: &str = "\
    Secrets are stored encrypted and are never displayed. Pass secret values with --file, because \
    command-line arguments are visible to other local users and are saved in your shell history. \
    Trailing newlines are stripped when a value is injected as an environment variable, but are \
    preserved when it is injected as a file.";

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES, after_help = AFTER_HELP)]
pub(crate) struct Args {
    /// Name and value to store. Omit the value when you use --file
    #[arg(value_name = "NAME[=VALUE]", required_unless_present = "env_file")]
    what: Option<String>,
    /// Import all variables from a .env file in Docker Compose format, or from stdin with `-`
    #[arg(long, value_name = "PATH", conflicts_with_all = ["what", "file", "if_version"])]
    env_file: Option<String>,
    /// Read the value from this file, or from stdin with `-`
    #[arg(short, long, value_name = "PATH")]
    file: Option<String>,
    /// Store the value as an encrypted secret
    #[arg(long)]
    pub(super) secret: bool,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    precondition: Precondition,
    /// Validate the name and value without saving them
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    let is_project = args.scope.project(context).is_some();
    let what = args.what.as_deref().unwrap_or_default();
    // The variable of a project may be named with its env file, as in `web.env:NAME`.
    let colon = what
        .split('=')
        .next()
        .and_then(|name| name.rfind(':'))
        .filter(|_| is_project);
    let (origin, what) = what.split_at(colon.map_or(0, |at| at + 1));
    let all = match &args.env_file {
        Some(path) => env_file(path, is_project, context)?,
        None => vec![value(what, args.file.as_deref())?],
    };

    if is_project {
        super::project::refuse_precondition(&args.precondition.expect())?;
        let all = all
            .into_iter()
            .map(|(name, value)| (format!("{origin}{name}"), value));
        return super::project::put(all.collect(), args.secret, args.dry_run, context).await;
    }

    args.scope.expand(context).await?;
    let expect = args.precondition.expect();
    let what = if args.secret { "secret" } else { "setting" };
    let put = async |(name, value): &(CfgName, Vec<u8>)| {
        let key = args.scope.key(name);
        let response =
            context
                .client
                .put_setting(&key, value.clone(), args.secret, &expect, args.dry_run);
        context.put(what, response.await, args.dry_run)
    };
    context.each(&all, put).await
}

/// Parses an env file. Validates all variables before any is written.
fn env_file(
    path: &str,
    is_project: bool,
    context: &Context,
) -> Result<Vec<(CfgName, Vec<u8>)>, Failure> {
    let text = input::read_text(path, BODY_MAX)?;
    let diagnostics = Diagnostics::default();
    let mut all = read_env_file(&text, path, input::environment(), &diagnostics);
    if !is_project && all.remove("PORT").is_some() {
        context.print_status(
            "note: skipped `PORT`, which is a reserved variable; set the component's `port` field instead",
        );
    }

    let all = report_diagnostics(
        (!diagnostics.has_errors()).then_some(all),
        &diagnostics,
        context,
    )?;
    all.iter()
        .map(|(name, text)| value(&format!("{name}={text}"), None))
        .collect()
}

/// Parses the name and reads the value from the argument or a file.
fn value(what: &str, file: Option<&str>) -> Result<(CfgName, Vec<u8>), Failure> {
    let (given, value) = match what.split_once('=') {
        Some((given, value)) => (given, Some(value)),
        None => (what, None),
    };
    let name: CfgName = given
        .parse()
        .map_err(|problem| Failure::usage(format!("name {given:?} {problem}")))?;

    let value = match (value, file) {
        (Some(_), Some(_)) => {
            return Err(Failure::usage(format!(
                "cannot set {name}: an inline value and --file are mutually exclusive"
            ))
            .hint("use either NAME=VALUE or --file PATH"));
        }
        (None, None) => {
            return Err(
                Failure::usage(format!("no value specified for {name}")).hint(format!(
                    "use {name}=VALUE or --file PATH (`--file -` reads from stdin)"
                )),
            );
        }
        (Some(value), None) => value.as_bytes().to_vec(),
        (None, Some(file)) => input::read(file, BODY_MAX)?,
    };

    if value.len() > VALUE_MAX {
        let message = format!("{name} is too large: the maximum size is {VALUE_MAX} bytes");
        return Err(Failure::other(message).hint("store large files in a volume or in the image"));
    }
    Ok((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_comes_from_argument_or_file_and_never_appears_in_errors() {
        let (name, text) = value("A=b=c", None).expect("a value");
        assert_eq!((name.as_str(), &*text), ("A", &b"b=c"[..]));
        assert_eq!(value("A=", None).expect("empty").1, b"");
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, b"a\n\xff").expect("written");
        let path = file.path().to_str().expect("text");
        assert_eq!(value("A", Some(path)).expect("a file").1, b"a\n\xff");
        std::fs::write(&file, vec![b'x'; VALUE_MAX + 1]).expect("written");
        for (what, file) in [
            ("A", None),
            ("A=hush", Some("x")),
            ("a/b=hush", None),
            ("A", Some(path)),
            ("A", Some("/does/not/exist")),
        ] {
            let failure = format!("{:?}", value(what, file).expect_err(what));
            assert!(
                !failure.contains("hush") && !failure.contains("xxx"),
                "{failure}"
            );
        }
    }
}
