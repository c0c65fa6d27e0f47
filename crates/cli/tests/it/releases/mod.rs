//! What each release promised, as `releases/` records it, still holds for this build.
//!
//! `cargo xtask freeze` runs these same tests on a release's binary. They then write what they
//! observe instead of comparing it, so a line's format must never change.

mod build;
mod configurations;
mod cosmos;
mod events;
mod flags;
mod frozen;
mod http;
mod mysql;
mod postgres;
mod receiver;
mod relay;
mod repository;
mod settings;
mod source;
mod sql;
mod sqlite;
mod stores;
