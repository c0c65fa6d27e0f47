//! The commands that cover all routes of a file, or all members of a fleet.
//!
//! Invariant: one member's failure is a result, and never ends the command.

pub(super) mod check;
pub(super) mod doctor;
pub(super) mod init;
mod left_slots;
mod members;
pub(super) mod status;
