//! The memory sink under the shared suite, and its scripts.
//!
//! Invariant: the two harnesses differ in how many events of a key a call takes.

mod faulty;
mod harness;
mod scripts;

mod chains {
    use crate::harness::{ChainLimits, MemorySinkHarness};
    postrider_conformance::sink_suite!(MemorySinkHarness<ChainLimits>);
}

mod singles {
    use crate::harness::{MemorySinkHarness, SingleEventLimits};
    postrider_conformance::sink_suite!(MemorySinkHarness<SingleEventLimits>);
}
