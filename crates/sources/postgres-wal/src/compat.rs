//! Names of earlier releases, so that programs written against them still compile.

use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{
    Acquired, AttemptLog, BatchLimit, ConsumerName, DeadLetter, DeadLetterFilter, DeadLetterHead,
    DeadLetterId, DeadLetterState, DeadLetters, GroupName, Heartbeat, HeldLease, History,
    HistoryRow, Key, LeaseInfo, Leases, NewDeadLetter, PartitionId, Position, RelayId, Renewal,
    Result,
};

use crate::{MirrorReport, PostgresWal};

impl PostgresWal {
    #[deprecated(note = "use `mirrors`")]
    pub async fn mirror(&self) -> Option<MirrorReport> {
        self.mirrors().await.into_iter().next()
    }

    #[deprecated(note = "use `mirror_states`")]
    pub fn mirror_behind(&self) -> Vec<(ConsumerName, Duration)> {
        self.mirror_states().into_iter().next().map(|state| state.behind).unwrap_or_default()
    }
}

/// Implements a trait by calling the store, so that `Arc<PostgresWal>` converts to a `RelayStore`.
macro_rules! delegate {
    ($name:ident { $($method:ident($($arg:ident: $ty:ty),*) -> $out:ty;)* } $($own:tt)*) => {
        #[async_trait]
        impl $name for PostgresWal {
            $(async fn $method(&self, $($arg: $ty),*) -> Result<$out> {
                $name::$method(self.store(), $($arg),*).await
            })*
            $($own)*
        }
    };
}

delegate! {
    Leases {
        join(group: &GroupName, relay: &RelayId, ttl: Duration) -> Vec<RelayId>;
        relays(group: &GroupName) -> Vec<RelayId>;
        leave(group: &GroupName, relay: &RelayId) -> ();
        acquire(group: &GroupName, of: &PartitionId, relay: &RelayId, ttl: Duration) -> Acquired;
        renew(leases: &[&HeldLease], ttl: Duration) -> Vec<Renewal>;
        heartbeat(group: &GroupName, leases: &[&HeldLease], ttl: Duration) -> Heartbeat;
        leases(group: &GroupName) -> Vec<LeaseInfo>;
        reserve_rate(of: &ConsumerName, cost: Duration, max_ahead: Duration) -> Option<Duration>;
    }

    async fn release(&self, lease: &HeldLease) -> Result<()> {
        self.mirrors.finish(&self.wal).await;
        self.store().release(lease).await
    }
}

delegate! {
    DeadLetters {
        park(lease: &HeldLease, consumer: &ConsumerName, letters: &[NewDeadLetter]) -> u64;
        blocked_keys(consumer: &ConsumerName, of: &PartitionId, keys: &[Key]) -> Vec<Key>;
        count_blocking(consumer: &ConsumerName, of: &PartitionId) -> u64;
        released_after(
            consumer: &ConsumerName, of: &PartitionId, after: DeadLetterId, limit: BatchLimit
        ) -> Vec<DeadLetter>;
        resolve(lease: &HeldLease, consumer: &ConsumerName, ids: &[DeadLetterId]) -> ();
        refuse(
            lease: &HeldLease, id: DeadLetterId, state: DeadLetterState, reason: &str, attempts: u32
        ) -> ();
        list(
            filter: &DeadLetterFilter, after: Option<DeadLetterId>, limit: usize
        ) -> Vec<DeadLetter>;
        park_with_logs(
            lease: &HeldLease, of: &ConsumerName, letters: &[NewDeadLetter], logs: &[AttemptLog]
        ) -> u64;
        refuse_with_log(
            lease: &HeldLease, id: DeadLetterId, state: DeadLetterState, reason: &str,
            attempts: u32, log: &AttemptLog
        ) -> ();
        attempt_log(id: DeadLetterId) -> AttemptLog;
        list_heads(
            filter: &DeadLetterFilter, after: Option<DeadLetterId>, limit: usize
        ) -> Vec<DeadLetterHead>;
        count(filter: &DeadLetterFilter) -> u64;
        requeue(filter: &DeadLetterFilter) -> u64;
        skip(filter: &DeadLetterFilter) -> u64;
        discard(filter: &DeadLetterFilter) -> u64;
        at(consumer: &ConsumerName, of: &PartitionId, position: &Position) -> Option<DeadLetter>;
    }
}

delegate! {
    History {
        insert_row(number: u64, text: &str) -> bool;
        read_rows(before: Option<u64>, limit: usize) -> Vec<HistoryRow>;
    }
}
