//! Standalone supervisor binary for jobs and functions: `maelstrom-supervisor COMMAND ARG...`.

use std::process::ExitCode;

fn main() -> ExitCode {
    maelstrom_supervisor::run(std::env::args_os().skip(1))
}
