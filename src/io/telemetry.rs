//! Tracing setup and task spawning. The daemon spawns all tasks here, so every task is named and
//! every panic is logged.

mod supervision;

use std::future::Future;
use std::io::IsTerminal as _;

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;
use tracing::{Instrument as _, Level};
use tracing_subscriber::filter::{LevelFilter, Targets, filter_fn};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

pub use supervision::{
    TaskFailure, TaskGuard, spawn_critical, spawn_supervised, task_exited, task_panicked,
};

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Human-readable lines, colored on a terminal.
    Text,
    /// One JSON object per line.
    Json,
}

/// Tracing initialization failed, leaving global state unchanged.
#[derive(Debug, thiserror::Error)]
pub enum TracingError {
    /// The filter cannot be parsed.
    #[error("invalid log filter {filter:?}; examples: `info`, `warn,maelstrom_proxy=debug`")]
    Filter {
        filter: String,
        source: tracing_subscriber::filter::ParseError,
    },
    /// Tracing is already initialized.
    #[error("tracing is already initialized")]
    AlreadyInitialized,
}

/// Whether log records of this target and level are free of user secrets. At DEBUG level, bollard
/// logs every request body, including container environment variables, so those records are dropped
/// regardless of the log filter.
fn is_free_of_secrets(target: &str, level: Level) -> bool {
    !target.starts_with("bollard") || level <= Level::INFO
}

fn targets(filter: &str) -> Result<Targets, TracingError> {
    // Reject a single word that is not a log level. It would parse as a module name and silence all
    // other modules.
    let is_word = !filter.is_empty() && filter.chars().all(char::is_alphanumeric);
    let is_typo = is_word && filter.parse::<LevelFilter>().is_err();
    let text = if is_typo {
        format!("it={filter}")
    } else {
        filter.to_owned()
    };
    let targets: Targets = text.parse().map_err(|source| TracingError::Filter {
        filter: filter.to_owned(),
        source,
    })?;

    // Suppress the AWS credential chain's verbose per-provider warnings by default. Callers already
    // report missing credentials in one line.
    let search = "aws_config";
    let is_chosen = targets.iter().any(|(target, _)| target.starts_with(search));
    let is_usual =
        targets.would_enable(search, &Level::WARN) && !targets.would_enable(search, &Level::DEBUG);
    Ok(if is_usual && !is_chosen {
        targets.with_target(search, LevelFilter::ERROR)
    } else {
        targets
    })
}

/// Sends log lines that pass `filter` to stderr (stdout is for data), and every panic as well.
///
/// # Errors
/// The filter cannot be parsed, or the process has called this before.
pub fn init_tracing(format: Format, filter: &str) -> Result<(), TracingError> {
    let filter = targets(filter)?;
    let max_level = filter
        .iter()
        .map(|(_, level)| level)
        .chain(filter.default_level())
        .max();

    let lines = tracing_subscriber::fmt()
        .with_max_level(max_level.unwrap_or(LevelFilter::OFF))
        .with_writer(std::io::stderr)
        // Ignore write errors: on a full disk, the subscriber would panic while trying to print the
        // error.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal());
    let no_secrets = filter_fn(|line| is_free_of_secrets(line.target(), *line.level()));
    match format {
        Format::Text => lines.finish().with(filter).with(no_secrets).try_init(),
        Format::Json => lines
            .json()
            .flatten_event(true)
            .finish()
            .with(filter)
            .with(no_secrets)
            .try_init(),
    }
    .map_err(|_| TracingError::AlreadyInitialized)?;

    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string);
        let message = panic
            .payload_as_str()
            .unwrap_or("(non-string panic payload)");
        tracing::error!(
            place,
            message,
            "panic: this is a bug in Maelstrom; please report it"
        );
    }));
    Ok(())
}

/// Spawns a named task. A panic is logged under `name` and propagated through the handle.
///
/// The span is at DEBUG level, so it adds no per-poll cost under the default `info` filter. This
/// matters for connection tasks on the warm path.
pub fn spawn<F>(name: &'static str, future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    spawn_boxed(name, Box::pin(future))
}

/// Takes a trait object, so that tokio's task code is compiled once per output type instead of once
/// per caller. That is several percent of the build time.
#[expect(clippy::disallowed_methods, reason = "the one place that spawns")]
fn spawn_boxed<T: Send + 'static>(
    name: &'static str,
    future: BoxFuture<'static, T>,
) -> JoinHandle<T> {
    let guarded = async move {
        let _name = PanicLogGuard(name);
        future.await
    };
    tokio::spawn(guarded.instrument(tracing::debug_span!("task", name)))
}

/// Drop guard that logs the name of a panicking task, which the panic hook cannot see.
struct PanicLogGuard(&'static str);

impl Drop for PanicLogGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(task = self.0, "a background task panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn docker_request_bodies_are_never_logged() {
        for level in [Level::DEBUG, Level::TRACE] {
            assert!(!is_free_of_secrets("bollard::docker", level));
            assert!(is_free_of_secrets("maelstrom_runtime::docker", level));
        }
        assert!(is_free_of_secrets("bollard::docker", Level::WARN));
    }

    #[tokio::test]
    async fn a_panic_is_logged_under_the_name_of_its_task_and_reaches_the_handle() {
        let lines = Lines::default();
        let writer = lines.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(move || writer.clone())
            .finish();
        let _guard = tracing::subscriber::set_default(subscriber);

        let end = spawn("doomed", async { panic!("as planned") }).await;

        assert!(end.expect_err("it panicked").is_panic());
        let text = String::from_utf8(lines.0.lock().clone()).expect("valid text");
        assert!(text.contains("task=\"doomed\""), "{text}");
    }

    #[tokio::test]
    async fn a_task_gives_its_value_to_the_handle() {
        assert_eq!(spawn("sum", async { 1 + 1 }).await.expect("no panic"), 2);
    }

    #[test]
    fn aws_credential_warnings_are_logged_only_when_enabled() {
        let region = "aws_config::imds::region";
        for (filter, is_logged) in [
            ("info", false),
            ("debug", true),
            ("info,aws_config=warn", true),
        ] {
            let targets = targets(filter).expect("a filter");
            assert_eq!(
                targets.would_enable(region, &Level::WARN),
                is_logged,
                "{filter}"
            );
            assert!(
                targets.would_enable("aws_sdk_sqs", &Level::WARN),
                "{filter}"
            );
        }
    }

    #[test]
    fn invalid_filter_is_rejected() {
        assert!(matches!(
            init_tracing(Format::Text, "a=b=c"),
            Err(TracingError::Filter { .. })
        ));
    }
}
