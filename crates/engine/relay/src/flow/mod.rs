//! Flow control: what slows a sink down during an outage, or under a rate, quota or memory limit.

pub(crate) mod circuit;
pub(crate) mod limiter;
pub(crate) mod outage;
pub(crate) mod quota;
pub(crate) mod rate;
pub(crate) mod reserve;
