//! `maelctl`, the command-line client of the admin API.
//!
//! Does not depend on the daemon. Data goes to stdout, everything else to stderr.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

use std::process::ExitCode;

use clap::CommandFactory as _;

mod cli;
mod commands;
mod config;
mod context;
#[cfg(test)]
mod doc_examples;
#[cfg(test)]
mod docs;
mod document;
mod exit;
mod input;
mod interrupt;
mod local_project;
#[path = "../man.rs"]
mod man;
mod names;
mod output;
mod parser;
mod provision;
mod release;
mod targets;
mod terminal;
mod time_spec;
mod wait;

use context::Context;
use exit::Exit;
use parser::Cli;

fn main() -> ExitCode {
    match clap_complete::CompleteEnv::with_factory(Cli::command)
        .var(names::COMPLETE_ENV_VAR)
        .completer("maelctl")
        .try_complete(std::env::args_os(), std::env::current_dir().ok().as_deref())
    {
        Ok(true) => return Exit::Ok.into(),
        Ok(false) => {}
        Err(error) => error.exit(),
    }

    if let Some(dir) = std::env::var_os(man::OUTPUT_DIR_ENV) {
        let written = man::generate(Cli::command(), dir.as_ref());
        written.unwrap_or_else(|error| clap::Error::from(error).exit());
        return ExitCode::SUCCESS;
    }

    let cli = parser::parse(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let format = cli.global.output;
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            let problem = format!("cannot initialize the async runtime: {error}");
            return exit::Failure::other(problem).report(format);
        }
    };

    let done = runtime.block_on(async {
        let access = if cli.command.ignores_context() && cli.global.node.is_empty() {
            config::ClientConfig {
                nodes: config::Contexts::default().nodes(None)?,
                token: cli.global.token.clone().filter(|token| !token.is_empty()),
                context: None,
            }
        } else {
            cli.global.access()?
        };

        let context = Context::new(&cli.global, access)?;
        let done = commands::run(cli.command, &context).await;
        context.warn_unreplicated();
        done
    });

    // Do not wait for a DNS lookup that still runs in the background.
    runtime.shutdown_background();
    match done {
        Ok(()) => Exit::Ok.into(),
        Err(failure) => failure.report(format),
    }
}
