//! Implements `Sink` for NATS.
//!
//! Invariant: a call returns one outcome for each record, in the records' order.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use postrider_core::{Capabilities, Chain, Error, Notice, Outcome, Publish, Record, Result, Sink};
use postrider_transport::outcomes::{Settled, fail_call, sort_outcomes, split_singles};
use tokio::time::{Instant, timeout};

use crate::admission::Admission;
use crate::chains::Call;
use crate::connect::Connection;
use crate::error::no_jetstream_error;
use crate::inspect::note_denial;
use crate::permits::Permits;
use crate::sink::Nats;

/// The most events in one `publish` call: enough to hide a round trip at full rate.
const BATCH_RECORDS: usize = 512;
/// The most bytes in one `publish` call. The connection holds a second copy of its messages.
const BATCH_BYTES: usize = 4 << 20;
/// How many `publish` calls one partition may have in flight.
const IN_FLIGHT: usize = 4;

impl Nats {
    /// Sends events whose streams were admitted.
    async fn send(
        &self,
        connection: &Connection,
        records: &[Record],
        until: Instant,
    ) -> Vec<Outcome> {
        let (singles, chains) = split_singles(records);
        let permits = &Permits::new(&self.shared_permits);
        let keys = chains.len();
        let call = &Call { sink: self, connection, permits, records, keys, until };
        let chains = chains.into_iter().map(|indexes| call.send_chain(indexes));
        let (mut settled, chains) = tokio::join!(call.send_singles(singles), join_all(chains));
        settled.extend(chains.into_iter().flatten());
        sort_outcomes(settled)
    }

    /// Sends the events that are not `refused`, which is sorted by index.
    async fn send_others(
        &self,
        connection: &Connection,
        records: &[Record],
        mut refused: Vec<Settled>,
        until: Instant,
    ) -> Vec<Outcome> {
        let is_other = |index: &usize| refused.binary_search_by_key(index, |(at, _)| *at).is_err();
        let indexes = Vec::from_iter((0..records.len()).filter(is_other));
        let others = Vec::from_iter(indexes.iter().map(|index| records[*index].clone()));
        let outcomes = self.send(connection, &others, until).await;
        let mut stopped_keys = HashSet::new();
        for (record, outcome) in others.iter().zip(&outcomes) {
            if !matches!(outcome, Outcome::Confirmed | Outcome::Duplicate) {
                stopped_keys.insert(record.event.key());
            }
        }
        // Only a key's first event that is not delivered may fail.
        for (index, outcome) in &mut refused {
            if stopped_keys.contains(records[*index].event.key()) {
                *outcome = Outcome::HeldBack;
            }
        }
        refused.extend(indexes.into_iter().zip(outcomes));
        sort_outcomes(refused)
    }
}

#[async_trait]
impl Sink for Nats {
    fn capabilities(&self) -> Capabilities {
        let window = self.duplicate_window_ms.load(Ordering::Relaxed);
        Capabilities {
            // The sink checks the size itself, so that it can fetch the server's limit again before
            // an event is parked for it.
            max_event_bytes: None,
            max_batch_records: BATCH_RECORDS,
            max_batch_bytes: BATCH_BYTES,
            max_in_flight: IN_FLIGHT,
            chain: Chain::InTurn,
            dedup_window: (window > 0).then(|| Duration::from_millis(window)),
        }
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let records = batch.records();
        if records.is_empty() {
            return Vec::new();
        }
        let connection = match self.ensure_connection().await {
            Ok(connection) => connection,
            Err(error) => return fail_call(records, &error),
        };
        let until = Instant::now() + batch.sending_time();
        let mut admission = Admission::new(self, &connection, until);
        let refused = admission.refuse(records).await;
        let outcomes = if refused.is_empty() {
            self.send(&connection, records, until).await
        } else {
            Box::pin(self.send_others(&connection, records, refused, until)).await
        };
        admission.record(&outcomes);
        outcomes
    }

    /// Connects and inspects the stream. Publishes nothing. Refuses an unsafe stream, and logs the
    /// other settings that can lose or repeat events.
    async fn check(&self) -> Result<()> {
        self.streams.judge(self.examine().await?)
    }

    async fn examine(&self) -> Result<Vec<Notice>> {
        let connection = self.ensure_connection().await?;
        let result = timeout(self.timeout, self.check_stream(&connection)).await.map(note_denial);
        match result.unwrap_or_else(|_| Err(no_jetstream_error(connection.domain.as_deref()))) {
            Err(_) if !connection.is_up() => {
                let lost = Error::transient("the connection to NATS was lost");
                Err(connection.add_server_error(lost))
            }
            result => result,
        }
    }

    /// Stops using the connection. There is nothing to flush: each event was acknowledged on its
    /// own.
    async fn close(&self) -> Result<()> {
        if let Some(pipelining) = &self.pipelining {
            pipelining.forget_guard();
        }
        if let Some(connection) = self.connection.close().await {
            connection.liveness().retire();
        }
        Ok(())
    }
}
