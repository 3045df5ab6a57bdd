//! Foundations without domain logic or IO: identifiers, time, randomness, hashing, text and the wire codec.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod hash;
pub mod id;
pub mod mutants;
pub mod rng;
pub mod text;
pub mod time;
pub mod wire;
