//! Failure detection on a simulated network.

#[cfg(test)]
mod mixed;
pub mod simulation;
#[cfg(test)]
mod tests;
