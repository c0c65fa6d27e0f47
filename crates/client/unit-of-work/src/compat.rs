//! Names of earlier releases, so that programs written against them still compile.

pub use postrider_core::limits::{MAX_COMMIT_BYTES, MAX_COMMIT_OPERATIONS};
