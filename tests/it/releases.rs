//! Releases of projects and components, and what they are made from.

mod compose;
mod compose_loader;
mod compose_parity;
mod deploys;
mod encryption;
mod examples;
mod handover;
mod images;
mod operators;
mod previews;
mod projects;
mod rollout;
mod routes;
mod shop;
mod sleep;
mod source_deploys;
mod takeover;
mod week;
