//! Counters of this process's replication stream.

use std::sync::atomic::{AtomicU64, Ordering};

/// Totals since the process began to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WalCounts {
    /// How often a consumer began to catch up from the table.
    pub catch_ups: u64,
    /// How often a replication connection was lost or could not be opened. Each was retried.
    pub reconnects: u64,
    /// How many replication messages were skipped because their kind is unknown.
    pub unknown_messages: u64,
}

/// The counters behind [`WalCounts`].
#[derive(Default)]
pub(crate) struct Counters {
    catch_ups: AtomicU64,
    reconnects: AtomicU64,
    unknown_before: AtomicU64,
    unknown: AtomicU64,
}

impl Counters {
    pub(crate) fn count_catch_up(&self) {
        self.catch_ups.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_reconnect(&self) {
        self.reconnects.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the current stream's total of unknown messages. A total below the previous one means
    /// that a new stream has begun.
    pub(crate) fn record_unknown(&self, total: u64) {
        let before = self.unknown.swap(total, Ordering::Relaxed);
        if total < before {
            self.unknown_before.fetch_add(before, Ordering::Relaxed);
        }
    }

    pub(crate) fn read(&self) -> WalCounts {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        WalCounts {
            catch_ups: of(&self.catch_ups),
            reconnects: of(&self.reconnects),
            unknown_messages: of(&self.unknown_before) + of(&self.unknown),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_messages_are_counted_over_streams() {
        let counters = Counters::default();
        for total in [0, 2, 2, 0, 1] {
            counters.record_unknown(total);
        }
        assert_eq!(counters.read().unknown_messages, 3);
    }
}
