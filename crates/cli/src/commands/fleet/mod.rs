//! The commands that do something else for several routes or a fleet than for one database. All
//! others are written once, against `action.rs`.
//!
//! Invariant: a member's failure is reported as that member's result, and never ends the command.

pub(super) mod check;
pub(super) mod doctor;
pub(super) mod drain;
pub(super) mod init;
pub(super) mod status;
