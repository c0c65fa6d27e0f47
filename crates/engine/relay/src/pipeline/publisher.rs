//! Runs a pipeline's calls to its sink, each in a task of its own.
//!
//! Invariant: a call ends within `publish_timeout`, and is aborted when the pipeline ends.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fail::fail_point;
use postrider_core::{
    Capabilities, Clock, Entry, Error, ErrorKind, Outcome, Publish, Record, Sender, Sink,
};
use tokio::task::JoinSet;
use tracing::Instrument;

use super::PipelineContext;
use crate::call::publish_within;
use crate::lanes::{CallKind, Chains};
use crate::leases::trust::Trust;
use crate::metrics::CallHistograms;

/// A call to the sink that has ended.
pub(super) struct CallResult {
    pub(super) kind: CallKind,
    pub(super) chains: Chains,
    pub(super) outcomes: Vec<Outcome>,
    /// How many events the sink had confirmed in this pipeline when the call began.
    pub(super) successes: u64,
}

/// What the sink learns about the relay that calls it.
struct LeaseHolder {
    name: String,
    trust: Arc<Trust>,
    clock: Arc<dyn Clock>,
}

impl Sender for LeaseHolder {
    fn name(&self) -> &str {
        &self.name
    }

    fn has_lease(&self) -> bool {
        self.trust.remaining(self.clock.elapsed()).is_some()
    }
}

pub(super) struct Publisher {
    /// The sink's limits. They are read again before calls start, because they may change after
    /// the sink connects.
    pub(super) limits: Capabilities,
    histograms: CallHistograms,
    pub(super) calls: JoinSet<CallResult>,
    sender: Arc<LeaseHolder>,
}

impl Publisher {
    pub(super) fn new(context: &PipelineContext) -> Self {
        Self {
            limits: context.sink.capabilities(),
            histograms: CallHistograms::register(&context.labels, &context.writer.consumer),
            calls: JoinSet::new(),
            sender: Arc::new(LeaseHolder {
                // Like the checkpoint, the name does not depend on the group. It must never change,
                // because the next release has to shut out this one.
                name: format!(
                    "{}\n{}",
                    context.source.identity(),
                    context.writer.store.names.to_id(&context.writer.consumer)
                ),
                trust: Arc::clone(&context.trust),
                clock: Arc::clone(&context.writer.clock),
            }),
        }
    }

    /// Returns how many calls have begun whose results the pipeline has not received yet.
    pub(super) fn in_flight(&self) -> usize {
        self.calls.len()
    }

    /// Starts a call that publishes `records`, which were taken from the lanes as `chains`.
    pub(super) fn start_call(
        &mut self,
        context: &PipelineContext,
        kind: CallKind,
        chains: Chains,
        records: Vec<Record>,
        successes: u64,
    ) {
        context.status.calls.fetch_add(1, Ordering::Relaxed);
        let sink = Arc::clone(&context.sink);
        let partition = context.writer.lease.partition().clone();
        let timeout = context.options.publish_timeout;
        let clock = Arc::clone(&context.writer.clock);
        let histograms = self.histograms.clone();
        let sender = Arc::clone(&self.sender);
        let status = Arc::clone(&context.status);
        let call = async move {
            let publish = Publish::new(&partition, &records).with_sender(&*sender);
            let publish = publish.with_discarded(&status.discarded);
            let began = clock.elapsed();
            fail_point!("relay::before_publish");
            let outcomes = publish_within(&*sink, publish, timeout, &*clock).await;
            fail_point!("relay::after_publish");
            let took = clock.elapsed().saturating_sub(began);
            histograms.record(&records, &outcomes, took, clock.now());
            CallResult { kind, chains, outcomes, successes }
        };
        self.calls.spawn(call.in_current_span());
    }

    /// Cancels all calls. Their outcomes stay unknown.
    pub(super) fn cancel_calls(&mut self) {
        self.calls = JoinSet::new();
    }

    /// Returns whether `entry` is a readable event whose payload is within the sink's limit.
    pub(super) fn is_sendable(&self, entry: &Entry) -> bool {
        match entry {
            Entry::Record(record) => {
                let size = record.event.payload().len();
                self.limits.max_event_bytes.is_none_or(|most| size <= most)
            }
            Entry::Malformed(_) => false,
        }
    }

    /// Returns the error for an entry that is malformed or too large for the sink.
    pub(super) fn unsendable_error(&self, entry: &Entry, sink: &dyn Sink) -> Error {
        match entry {
            Entry::Malformed(malformed) => malformed.to_notice().to_error(ErrorKind::Permanent),
            Entry::Record(record) => Error::permanent(format!(
                "the payload has {} bytes; the sink takes {} at most",
                record.event.payload().len(),
                self.limits.max_event_bytes.unwrap_or_default()
            ))
            .with_code(sink.size_code()),
        }
    }
}
