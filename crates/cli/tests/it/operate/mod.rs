//! Operating several routes and fleets as one thing, on the real binary.

mod agreement;
mod causes;
mod commands;
pub(crate) mod fixture;
mod fleet;
mod list;
mod listener;
mod owner;
mod picture;
mod secrets;
mod servers;
mod several;
mod waking;
