//! What the releases stored, as `harness/releases` keeps it, opens whole in this build.
//!
//! `cargo xtask freeze` runs the same tests on a release's binary. They then write the files that
//! are missing, so a line's format must never change.

mod build;
mod cosmos;
mod cursors;
mod events;
mod folder;
mod mysql;
mod postgres;
mod receiver;
mod record;
mod scenario;
mod source;
mod sqlite;
mod stores;
