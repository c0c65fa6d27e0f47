//! Named points where a fault test may kill the process.
//!
//! Invariant: a failpoint never changes what the code does, unless a test asks for it.

/// Declares a named failpoint. It does nothing unless the feature `failpoints` is on and a test has
/// configured that name.
macro_rules! failpoint {
    ($name:literal) => {
        fail::fail_point!($name);
    };
}
pub(crate) use failpoint;
