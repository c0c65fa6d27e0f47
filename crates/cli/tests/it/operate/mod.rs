//! Operating several routes and fleets as one thing, on the real binary.

mod commands;
pub(crate) mod fixture;
mod fleet;
mod listener;
