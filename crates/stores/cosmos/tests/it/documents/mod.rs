//! Tests documents and their events on Microsoft's in-memory emulator. Each test has its own
//! account.

mod append;
mod charges;
mod failures;
mod fixture;
mod migrate;
mod regions;
mod saving;
mod stale;
