//! The `chaos` command, and the simulations of single protocols that `cargo test` runs; see README.md.

#![allow(
    unreachable_pub,
    reason = "the parts of a simulation are written like modules of a crate"
)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "it is a command")]

mod chaos;
mod failover;
#[cfg_attr(not(test), allow(dead_code, reason = "the tests use the rest"))]
mod membership;
#[cfg_attr(not(test), allow(dead_code, reason = "the tests use the rest"))]
mod net;
#[cfg_attr(not(test), allow(dead_code, reason = "the tests use the rest"))]
mod registry;

#[cfg(test)]
mod alerts;
#[cfg(test)]
mod assignments;
#[cfg(test)]
mod certificates;
#[cfg(test)]
mod keyring;
#[cfg(test)]
mod preemption;
#[cfg(test)]
mod projects;
#[cfg(test)]
mod seed_runner;
#[cfg(test)]
mod sleep;
#[cfg(test)]
mod slow_images;
#[cfg(test)]
mod status;
#[cfg(test)]
mod tests;

fn main() -> std::process::ExitCode {
    chaos::main()
}
