//! Named points where a fault test may kill the process.
//!
//! What lives here: one macro over the `fail` crate, compiled to nothing without the feature.
//! Invariant: a failpoint never changes what the code does, unless a test asks for it.

/// Marks a point by name. Does nothing unless the feature `failpoints` is on and a test set it.
macro_rules! failpoint {
    ($name:literal) => {
        fail::fail_point!($name);
    };
}
pub(crate) use failpoint;
