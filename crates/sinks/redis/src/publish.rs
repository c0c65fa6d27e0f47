//! The sink itself: it sends a call's events through the append script.
//!
//! Invariant: a key has at most one call of the script in flight, and the script stops at a key's
//! first event that fails, so no later event is appended before it. Different keys don't wait for
//! each other's failures. Keys with few events share a call.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use futures_util::future::join_all;
use postrider_core::{
    Capabilities, Chain, Error, Notice, Outcome, Publish, Record, Result, Sink, by_key,
};
use postrider_encoding::{Composer, Escape, Template};
use postrider_transport::outcomes::{fail_call, sort_outcomes};
use redis::cluster_routing::Slot;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use crate::append::{AppendResult, ScriptCall};
use crate::bundle::{
    BATCH_BYTES, count_fitting, group_by_slot, group_into_bundles, split_outcomes,
};
use crate::check::{check_destination, examine_servers};
use crate::codes;
use crate::config::RedisConfig;
use crate::connect::{Connection, MAX_CALLS_IN_FLIGHT};
use crate::encode::{build_composer, encode_fields};
use crate::error::{
    answer_needs_reconnect, call_error, is_forbidden, is_too_large, no_permit_error, script_error,
    throttle_shard_error, too_large_error, unroutable_error,
};
use crate::nodes::Nodes;
use crate::seen::{Keyspace, check_stream};

/// The most events in one `publish` call: enough to hide a round trip at full rate.
const BATCH_RECORDS: usize = 512;
/// How many `publish` calls one partition may have in flight.
const IN_FLIGHT: usize = 4;

/// Appends each event to a Redis stream and waits for the server's reply.
///
/// # Ordering
/// The sink takes any number of a key's events in a call ([`Chain::Many`]). The server appends them
/// atomically and in order, up to the first that fails.
/// # Cancellation
/// After a dropped `publish` or a timeout, it is unknown whether the stream has the events. They
/// are sent again, and the server drops those that it appended within `seen_for`.
pub struct Redis {
    config: RedisConfig,
    pub(crate) nodes: Arc<Nodes>,
    /// The name of the fleet member that this sink publishes for, if it is part of a fleet.
    pub(crate) member: Option<String>,
    stream: Template,
    composer: Composer,
    permits: Semaphore,
    /// The server's `proto-max-bulk-len`. It is 0 before the first connection, or if it is unknown.
    max_bulk_bytes: AtomicUsize,
}

impl Redis {
    /// Creates the sink without connecting.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) for impossible settings,
    /// naming the key.
    pub fn new(config: &RedisConfig) -> Result<Self> {
        let stream = Template::parse(&config.stream).map_err(|error| {
            Error::for_setting("stream", error.problem())
                .with_remedy(error.remedy().unwrap_or_default())
        })?;
        check_stream(stream.literal_prefix())?;
        Ok(Self {
            config: config.clone(),
            nodes: Arc::new(Nodes::new(config)?),
            member: None,
            stream,
            composer: build_composer(config)?,
            permits: Semaphore::new(MAX_CALLS_IN_FLIGHT),
            max_bulk_bytes: AtomicUsize::new(0),
        })
    }

    /// Returns the connection, and opens a new one if it is not up.
    async fn ensure_connection(&self) -> Result<Arc<Connection>> {
        let connection = self.nodes.ensure_entry().await?;
        self.max_bulk_bytes.store(connection.max_bulk_bytes().unwrap_or(0), Ordering::Relaxed);
        Ok(connection)
    }

    fn find_slot(&self, record: &Record) -> Option<Slot> {
        self.stream.render(&record.event, Escape::None).ok().map(Slot::for_key)
    }

    /// Returns how many of the first events go to the same hash slot. Without shards, all do.
    fn count_in_slot(&self, records: &[&Record]) -> usize {
        if self.nodes.keyspace() == Keyspace::Whole {
            return records.len();
        }
        let mut slots = records.iter().map(|record| self.find_slot(record));
        slots.next().map_or(0, |first| 1 + slots.take_while(|slot| *slot == first).count())
    }

    /// Sends one key's events in order, up to the first that fails or the end of the sending time.
    async fn send_chain(
        &self,
        mut connection: Arc<Connection>,
        records: Vec<&Record>,
        until: Instant,
    ) -> Vec<Outcome> {
        let mut outcomes = Vec::with_capacity(records.len());
        let mut max_events = BATCH_RECORDS;
        while let Some(rest) = records.get(outcomes.len()..).filter(|rest| !rest.is_empty()) {
            if !outcomes.is_empty() && Instant::now() >= until {
                break;
            }
            let Some(_permit) = self.acquire_permit(until).await else {
                if outcomes.is_empty() {
                    outcomes.push(Outcome::Failed(no_permit_error()));
                }
                break;
            };
            if !connection.is_up() {
                match self.ensure_connection().await {
                    Ok(other) => connection = other,
                    Err(error) => {
                        outcomes.push(Outcome::Failed(error));
                        break;
                    }
                }
            }
            let fitting = count_fitting(rest, max_events.min(self.count_in_slot(rest)));
            let piece = rest.get(..fitting).unwrap_or(rest);
            self.refresh_limit(&connection, piece).await;
            match self.send_step(&connection, piece, until).await {
                StepResult::Settled(settled) => {
                    let failed = settled.iter().any(is_failure);
                    outcomes.extend(settled);
                    if failed {
                        break;
                    }
                }
                // The server does not say which event it refused, so send them one at a time.
                StepResult::Refused(_) if piece.len() > 1 => max_events = 1,
                StepResult::Refused(error) => {
                    outcomes.push(Outcome::Failed(error));
                    break;
                }
            }
        }
        outcomes.resize_with(records.len(), || Outcome::HeldBack);
        outcomes
    }

    /// Fetches the server's size limit again if an event exceeds it, because it may have been
    /// raised.
    async fn refresh_limit(&self, connection: &Connection, records: &[&Record]) {
        let is_beyond = |limit: usize| records.iter().any(|one| one.event.payload().len() > limit);
        if connection.max_bulk_bytes().is_some_and(is_beyond) {
            let limit = connection.refresh_max_bulk_bytes(self.config.timeout).await;
            self.max_bulk_bytes.store(limit.unwrap_or(0), Ordering::Relaxed);
        }
    }

    /// Sends the events of several keys in one call of the script. If the server refuses that call
    /// as a whole, it sends them key by key.
    async fn send_bundle(
        &self,
        connection: Arc<Connection>,
        chains: Vec<Vec<&Record>>,
        until: Instant,
    ) -> Vec<Vec<Outcome>> {
        if chains.len() > 1
            && let Some(_permit) = self.acquire_permit(until).await
        {
            let (call, streams, invalid) = self.call(&connection, &chains);
            if invalid.is_none() && connection.is_up() {
                match self.run_script(&connection, &call, &streams, until).await {
                    Ok(outcomes) => return split_outcomes(outcomes, &chains),
                    Err(StepResult::Settled(mut failed)) => {
                        if let Some(Outcome::Failed(error)) = failed.pop() {
                            return chains.iter().map(|chain| fail_first(chain, &error)).collect();
                        }
                    }
                    Err(StepResult::Refused(_)) => {}
                }
            }
        }
        let send = |chain| self.send_chain(Arc::clone(&connection), chain, until);
        join_all(chains.into_iter().map(send)).await
    }

    /// Waits until fewer than `MAX_CALLS_IN_FLIGHT` calls of the script are in flight, and returns
    /// the permit for one more. Returns `None` at `until`.
    async fn acquire_permit(&self, until: Instant) -> Option<SemaphorePermit<'_>> {
        // Take a free permit even if `until` has already passed.
        if let Ok(permit) = self.permits.try_acquire() {
            return Some(permit);
        }
        timeout_at(until, self.permits.acquire()).await.ok()?.ok()
    }

    /// Sends some of a key's events in one call of the script.
    async fn send_step(
        &self,
        connection: &Arc<Connection>,
        records: &[&Record],
        until: Instant,
    ) -> StepResult {
        let (call, streams, invalid) = self.call(connection, &[records]);
        let mut settled = Vec::with_capacity(records.len());
        if !streams.is_empty() {
            match self.run_script(connection, &call, &streams, until).await {
                Ok(outcomes) => settled = outcomes,
                Err(step) => return step,
            }
        }
        if !settled.iter().any(is_failure) {
            settled.extend(invalid.map(Outcome::Failed));
        }
        StepResult::Settled(settled)
    }

    /// Returns an event's stream, and the names and values of its fields.
    pub(crate) fn encode(&self, record: &Record) -> Result<(String, Vec<bytes::Bytes>)> {
        let stream = self.stream.render(&record.event, Escape::None)?;
        check_stream(&stream)?;
        let composed = self.composer.compose(record)?;
        Ok((stream, encode_fields(record, composed, &self.config.payload_field)))
    }

    /// Builds the call for some keys' events, and returns it with each event's stream. It stops at
    /// an event that the sink itself refuses, and returns that event's error too.
    fn call<'a>(
        &self,
        connection: &Connection,
        chains: &[impl AsRef<[&'a Record]>],
    ) -> (ScriptCall<'_>, Vec<String>, Option<Error>) {
        let mut call = self.nodes.append.call(self.nodes.keyspace());
        call.member = self.member.as_deref();
        let mut streams = Vec::new();
        let chains = chains.iter().map(AsRef::as_ref);
        for (at, record) in chains.flat_map(|chain| chain.iter().enumerate()) {
            let (stream, fields) = match self.encode(record) {
                Ok(encoded) => encoded,
                Err(error) => return (call, streams, Some(error)),
            };
            let longest = fields.iter().map(bytes::Bytes::len).max().unwrap_or(0);
            if let Some(limit) = connection.max_bulk_bytes().filter(|limit| longest > *limit) {
                return (call, streams, Some(too_large_error(longest, limit)));
            }
            call.add(&stream, record.event.id(), &fields, at == 0);
            streams.push(stream);
        }
        (call, streams, None)
    }

    /// Sends a call to the server that has its streams, and waits for that server and its replicas.
    async fn run_script(
        &self,
        entry: &Arc<Connection>,
        call: &ScriptCall<'_>,
        streams: &[String],
        until: Instant,
    ) -> Result<Vec<Outcome>, StepResult> {
        let first = streams.first().map_or("", String::as_str);
        let reply = self.nodes.send_events(entry, first, call, until);
        let (connection, answer) = reply.await.map_err(StepResult::failed)?;
        let answers = answer.map_err(|error| {
            if is_too_large(&error) {
                let text = "the event is larger than the server's proto-max-bulk-len";
                return StepResult::Refused(Error::permanent(text).with_code(codes::REDIS_SIZE));
            }
            let failure = call_error(&error, (streams.len() == 1).then_some(first));
            if is_forbidden(&error) {
                StepResult::Refused(failure)
            } else {
                StepResult::failed(failure)
            }
        })?;
        let outcomes = self.to_outcomes(&connection, answers, streams);
        if outcomes.iter().any(|one| matches!(one, Outcome::Confirmed | Outcome::Duplicate)) {
            let replicated =
                connection.wait_for_replicas(self.config.min_replicas, self.config.timeout);
            replicated.await.map_err(StepResult::failed)?;
        }
        Ok(outcomes)
    }

    /// Converts the answers into one outcome per event.
    fn to_outcomes(
        &self,
        connection: &Connection,
        answers: Vec<AppendResult>,
        streams: &[String],
    ) -> Vec<Outcome> {
        let mut outcomes = Vec::with_capacity(streams.len());
        for (answer, stream) in answers.into_iter().zip(streams) {
            outcomes.push(match answer {
                AppendResult::New => Outcome::Confirmed,
                AppendResult::Duplicate => Outcome::Duplicate,
                AppendResult::HeldBack => Outcome::HeldBack,
                AppendResult::NoStream => {
                    Outcome::Failed(unroutable_error(self.config.unroutable, stream))
                }
                AppendResult::Refused(text) => {
                    if answer_needs_reconnect(&text) {
                        connection.liveness.retire();
                    }
                    Outcome::Failed(script_error(&text, stream))
                }
            });
        }
        outcomes.resize_with(streams.len(), || {
            let text = "the server's answer covers fewer events than the sink sent";
            Outcome::Failed(Error::transient(text))
        });
        outcomes
    }

    /// Connects, and returns the findings about each server that would get events.
    pub(crate) async fn examine_servers(&self) -> Result<Vec<Notice>> {
        self.ensure_connection().await?;
        examine_servers(&self.nodes, &self.config, self.stream.constant()).await
    }
}

/// Fails a key's first event and holds back the others.
fn fail_first(chain: &[&Record], error: &Error) -> Vec<Outcome> {
    let mut outcomes = vec![Outcome::Failed(error.clone())];
    outcomes.resize_with(chain.len(), || Outcome::HeldBack);
    outcomes
}

/// The result of one call of the script.
enum StepResult {
    /// One outcome for each of the first events, up to one that failed.
    Settled(Vec<Outcome>),
    /// The server refused the whole call, for its size or a missing permission, and ran nothing.
    /// The error becomes the event's own if the call had only one event.
    Refused(Error),
}

impl StepResult {
    fn failed(error: Error) -> Self {
        Self::Settled(vec![Outcome::Failed(error)])
    }
}

fn is_failure(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Failed(_))
}

impl fmt::Debug for Redis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Redis({:?}, seen for {:?})", self.stream, self.config.seen_for)
    }
}

#[async_trait]
impl Sink for Redis {
    fn capabilities(&self) -> Capabilities {
        let limit = self.max_bulk_bytes.load(Ordering::Relaxed);
        Capabilities {
            max_event_bytes: (limit > 0).then_some(limit),
            max_batch_records: BATCH_RECORDS,
            max_batch_bytes: BATCH_BYTES,
            max_in_flight: IN_FLIGHT,
            chain: Chain::Many,
            dedup_window: (!self.config.seen_for.is_zero()).then_some(self.config.seen_for),
        }
    }

    fn size_code(&self) -> Option<&'static postrider_core::Code> {
        Some(codes::REDIS_SIZE)
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let records = batch.records();
        if records.is_empty() {
            return Vec::new();
        }
        let until = Instant::now() + batch.sending_time();
        // Connect once for all keys, so that an unreachable server costs only one timeout.
        let connection = match self.ensure_connection().await {
            Ok(connection) => connection,
            Err(error) => return fail_call(records, &error),
        };
        let chains = by_key(records);
        let groups = match self.nodes.keyspace() {
            Keyspace::Whole => vec![chains],
            Keyspace::Sharded => group_by_slot(chains, |at| self.find_slot(records.get(at)?)),
        };
        let mut sent = Vec::new();
        for chains in &groups {
            let list = |own: &Vec<usize>| own.iter().filter_map(|at| records.get(*at)).collect();
            let bundles = group_into_bundles(chains.iter().map(list)).into_iter();
            sent.extend(bundles.map(|own| self.send_bundle(Arc::clone(&connection), own, until)));
        }
        let settled = join_all(sent).await.into_iter().flatten().flatten();
        let indexes = groups.into_iter().flatten().flatten();
        let mut outcomes = sort_outcomes(indexes.zip(settled).collect());
        if self.nodes.keyspace() == Keyspace::Sharded {
            for outcome in &mut outcomes {
                if let Outcome::Failed(error) = outcome {
                    throttle_shard_error(error);
                }
            }
        }
        outcomes
    }

    /// Connects, and inspects the server and the stream. Appends nothing. Refuses an unsafe server,
    /// and logs the other settings that can lose or repeat events.
    async fn check(&self) -> Result<()> {
        self.nodes.inspector.judge(self.examine_servers().await?)?;
        check_destination(&self.nodes, &self.config, self.stream.constant()).await
    }

    async fn examine(&self) -> Result<Vec<Notice>> {
        let notices = self.examine_servers().await?;
        check_destination(&self.nodes, &self.config, self.stream.constant()).await?;
        Ok(notices)
    }

    /// Stops using the connections. There is nothing to flush: each event was answered on its own.
    async fn close(&self) -> Result<()> {
        self.nodes.close().await;
        Ok(())
    }
}
