//! One workload goes through the last release's binary and this build, and gives the same events.
//!
//! Both read one file, in which a variable names the sink. The release starts the sinks `a` and
//! `b`, and delivers the workload to `a`. After the upgrade, this build delivers it to `b`.
//! `POSTRIDER_OLD_BINARY` names the release's binary.

mod brokers;
mod changes;
mod comparison;
mod difference;
mod outboxes;
