//! What a relay writes to the source's database: checkpoints, dead letters and pruning.

pub(crate) mod ops;
mod pace;
mod repeats;
pub(crate) mod retention;
mod rollback;
pub(crate) mod rounds;
