//! Runs replication sessions one after another, for as long as there is a reader.
//!
//! Invariant: the server gets its status updates in time, however slow a sink is.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_core::{Backoff, Error, Result};
use postrider_postgres_connect::error::{code_of, failed};
use postrider_postgres_replication::{Frame, Lsn, System, Walsender};
use postrider_postgres_session::log::{
    Flow, ReadPacer, SILENCE, SlotStream, StreamRequest, check_backend, check_slot_unmoved,
    read_status_interval,
};
use postrider_postgres_session::{
    Connection, ReadCell, only_row, query_pinned, quote_identifier, quote_literal,
};
use postrider_store_postgres::tables::is_from_version_12;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::adopted::AdoptedTable;
use crate::checkpoints;
use crate::chunk_builder::{ChunkBuilder, EventFilter};
use crate::hub::TableCapabilities;
use crate::mirror::Mirrors;
use crate::origin::mark_copied_checkpoints;
use crate::shared::Wal;
use baselines::{BaselineSample, BaselineSampler, sample_on_control};
use slots::{SessionHistory, find_slot, to_transient_slot_error};
use undecodable::{FailureCounter, is_decoding_error};

mod baselines;
mod slots;
mod undecodable;

/// Decoded events are passed to the readers as one `Chunk` when they have this many bytes, or when
/// no further frame has arrived.
const CHUNK_BYTES: usize = 256 * 1024;
/// A stream without events reports its position after this many bytes of log, or after this time if
/// there was any log. It does so rarely, because the checkpoint that follows writes log itself.
const IDLE_BYTES: u64 = 1024 * 1024;
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// How often a database snapshot is taken as the consumers' next baseline, while events arrive.
const BASELINE_EVERY: Duration = Duration::from_secs(1);
/// How often the publication is checked while no events arrive.
const CHECK_EVERY: Duration = Duration::from_secs(3);
/// The waits after failures. Readers receive the errors and log them.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// How long the slot stays in use after the last reader has left, in case a new reader opens.
const LINGER: Duration = Duration::from_millis(200);
/// How long to wait for the server to end the stream and free the slot.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest backoff while another process reads the slot, because it may stop at any moment.
const BUSY_WAIT: Duration = Duration::from_millis(250);
/// After a session that lasted this long, the backoff starts again at its shortest wait.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// The timeout for statements that the server can answer at once.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// After this much silence, status updates ask the server for a reply.
const ASK_AFTER: Duration = Duration::from_secs(2);

/// Runs sessions, with a backoff after each failure, until the task is cancelled.
pub(crate) async fn serve(wal: Arc<Wal>, mirrors: Arc<Mirrors>) {
    let mut backoff = BACKOFF;
    let mut past = SessionHistory::default();
    loop {
        // While this relay has no reader, another relay may recreate the slot, which must then
        // stay.
        past.must_recreate_slot &= wal.hub.is_wanted();
        wal.hub.wait_for_reader().await;
        let began = Instant::now();
        match run_session(&wal, &mirrors, &mut past, &mut backoff).await {
            Ok(()) => wal.hub.close(None),
            Err(error) => {
                wal.counts.count_reconnect();
                wal.hub.close(Some(&error));
                if began.elapsed() > STABLE_AFTER {
                    backoff.reset();
                }
                let is_busy = code_of(&error) == Some("55006");
                let wait = backoff.next_wait(&error);
                sleep(if is_busy { wait.min(BUSY_WAIT) } else { wait }).await;
            }
        }
    }
}

/// Waits for the answer to a short statement. After a timeout, the pool drops its existing
/// connections, unless it has already done so since `like` was opened.
async fn with_answer_timeout<T>(
    wal: &Wal,
    like: Option<&Connection>,
    answer: impl Future<Output = Result<T>>,
) -> Result<T> {
    timeout(ANSWER_WITHIN, answer).await.unwrap_or_else(|_| {
        if let Some(like) = like {
            wal.store.connections().invalidate_all(like);
        }
        Err(Error::transient("no answer from the server in time; reconnecting"))
    })
}

/// Checks whether a failover or a restore has replaced the database. If so, it fences the readers
/// and discards the mirrors' pending writes.
async fn observe_server(wal: &Wal, mirrors: &Mirrors, system: &System) {
    if wal.hub.observe_server(system) {
        tracing::warn!(
            event = "wal_database_replaced",
            system = system.system,
            timeline = system.timeline,
            "the database was replaced by another copy; reading again from its checkpoints"
        );
        mirrors.discard_pending().await;
    }
}

async fn run_session(
    wal: &Wal,
    mirrors: &Mirrors,
    past: &mut SessionHistory,
    backoff: &mut Backoff,
) -> Result<()> {
    let mut walsender = Walsender::connect(wal.store.connections().hosts()).await?;
    let system = with_answer_timeout(wal, None, walsender.identify()).await?;
    let control = wal.store.connections().connect_dedicated().await?;
    let setup = keep_time_zone(wal, &control, &mut walsender);
    let setup = with_answer_timeout(wal, Some(&control), setup).await?;
    observe_server(wal, mirrors, &system).await;
    with_answer_timeout(wal, Some(&control), wal.ensure_publication_while_running()).await?;
    // The checkpoints are compared before the slot is found or created. While a slot is created,
    // readers may read the table, and readers from before a restore must be fenced by then.
    with_answer_timeout(wal, Some(&control), expect_consumers(wal)).await?;
    with_answer_timeout(wal, Some(&control), wal.slot.choose(&wal.store)).await?;
    let (start, exported) = find_slot(wal, &mut walsender, system, past).await?;
    let adopted = with_answer_timeout(wal, Some(&control), wal.load_adopted_for_stream()).await?;
    let BaselineSample { baseline, mapping, .. } =
        with_answer_timeout(wal, None, sample_on_control(wal, &control)).await?;
    let Some(baseline) = baseline else {
        wal.ensure_publication_while_running().await?;
        return Err(Error::transient("the publication is being changed"));
    };
    let publication = baseline.publication.clone();
    let table = TableCapabilities::from_adopted(adopted.as_ref());
    baselines::offer_to_single_run(wal, baseline);
    wal.hub.open(system, start, publication.clone(), table, exported);
    if !wait_for_demand(wal, &control).await? {
        return Ok(());
    }
    let status_every = with_answer_timeout(wal, None, read_status_interval(&control)).await?;
    let options = plugin_options(wal, adopted.is_some());
    let request = StreamRequest { slot: wal.slot.as_str().to_owned(), options, setup };
    let mut walsender = start_stream(wal, &control, walsender, request, start).await?;
    let mapping = adopted.as_ref().map_or(mapping, |adopted| Some(adopted.version.clone()));
    let builder =
        ChunkBuilder::new(build_filter(wal, adopted), system.system, system.timeline, start);
    let mut stream = Stream {
        wal,
        status_every,
        control: &control,
        heard_at: Instant::now(),
        received_bytes: 0,
        liveness_check: None,
        builder,
        baselines: BaselineSampler::new(publication, mapping),
        pushed: (start, 0),
        pushed_at: Instant::now(),
        has_new_events: false,
        sampled_at: Instant::now(),
        sample_query: None,
        pacer: ReadPacer::new(Instant::now()),
    };
    let outcome = stream.run(&mut walsender, backoff).await;
    let undecodable_at = stream.builder.is_undecodable.then(|| stream.builder.end());
    let mapping = stream.baselines.mapping.take();
    drop(stream);
    past.reader = Some(walsender.pid());
    let durable = wal.hub.lsn_to_acknowledge();
    let finish = walsender.finish(wal.store.connections(), &control, durable);
    let _ = timeout(CLOSE_TIMEOUT, finish).await;
    record_outcome(wal, past, outcome, undecodable_at, mapping.as_deref()).await
}

/// Gives the stream the time zone of an ordinary session if the table was adopted under version 12
/// of Postrider's schema, because that version formatted keys in that zone. Returns the statement
/// that it ran. Call it before creating the slot: any later command would end the exported
/// snapshot.
async fn keep_time_zone(
    wal: &Wal,
    control: &Connection,
    walsender: &mut Walsender,
) -> Result<Option<String>> {
    if !is_from_version_12(wal.store.connections(), wal.store.names()).await? {
        return Ok(None);
    }
    let rows = query_pinned(&control.client, "SELECT current_setting('timezone')", &[]).await;
    let rows = rows.map_err(failed("read a setting"))?;
    let zone = quote_literal(only_row(&rows)?.cell(0)?);
    let sql = format!("SELECT set_config('timezone', {zone}, false)");
    walsender.query(&sql).await?;
    Ok(Some(sql))
}

async fn start_stream(
    wal: &Wal,
    control: &Connection,
    walsender: Walsender,
    request: StreamRequest,
    start: Lsn,
) -> Result<SlotStream> {
    let started =
        with_answer_timeout(wal, None, SlotStream::start(walsender, request, start)).await;
    let stream = started.map_err(|error| to_transient_slot_error(wal.slot.as_str(), error))?;
    let check = check_slot_unmoved(wal.store.connections(), wal.slot.as_str(), start);
    with_answer_timeout(wal, Some(control), check).await?;
    Ok(stream)
}

/// Decides from a stream's outcome whether the next session replaces the slot.
async fn record_outcome(
    wal: &Wal,
    past: &mut SessionHistory,
    outcome: Result<()>,
    undecodable_at: Option<(Lsn, u32)>,
    mapping: Option<&str>,
) -> Result<()> {
    if undecodable_at.is_none() {
        past.failures = FailureCounter::default();
    }
    let Err(error) = outcome else { return Ok(()) };
    if let Some(end) = undecodable_at {
        return Err(past.record_undecodable(wal, end, mapping, error).await);
    }
    past.must_recreate_slot =
        is_publication_missing(&error) && wal.check_publication().await.is_ok();
    Err(to_transient_slot_error(wal.slot.as_str(), error))
}

/// Waits until the stream may start. Returns false if all readers leave first.
async fn wait_for_demand(wal: &Wal, control: &Connection) -> Result<bool> {
    let mut linger = None;
    while !wal.hub.can_stream() {
        if is_abandoned(wal, &mut linger) {
            return Ok(false);
        }
        let _ = timeout(LINGER, wal.hub.wake_session.notified()).await;
        if control.client.is_closed() {
            return Err(Error::transient("the server ended the connection"));
        }
    }
    Ok(true)
}

/// Returns whether the server reports the publication as missing. It also does so when the
/// publication is newer than the part of the log being read.
fn is_publication_missing(error: &Error) -> bool {
    code_of(error) == Some("42704")
}

/// Returns whether there has been no reader for [`LINGER`]. `since` keeps the time between calls.
fn is_abandoned(wal: &Wal, since: &mut Option<Instant>) -> bool {
    if wal.hub.is_wanted() {
        *since = None;
        return false;
    }
    since.get_or_insert_with(Instant::now).elapsed() >= LINGER
}

/// Builds the filter that selects the stream's events.
fn build_filter(wal: &Wal, adopted: Option<AdoptedTable>) -> EventFilter {
    let names = wal.store.names();
    match (&wal.options.messages, adopted) {
        (Some(prefix), _) => EventFilter::Messages(prefix.clone()),
        (None, Some(adopted)) => EventFilter::Adopted(Box::new(adopted)),
        (None, None) => {
            let schema = names.schema().to_owned();
            let outbox = names.outbox().to_owned();
            EventFilter::Own { schema, outbox }
        }
    }
}

/// Returns the options for `pgoutput`.
fn plugin_options(wal: &Wal, is_adopted: bool) -> Vec<(&'static str, String)> {
    let mut options = vec![
        ("proto_version", "1".to_owned()),
        ("publication_names", quote_identifier(&wal.options.publication)),
    ];
    if !is_adopted {
        // An adopted table may have any column types, so only Postrider's own table is read as
        // binary.
        options.push(("binary", "true".to_owned()));
    }
    if wal.options.messages.is_some() {
        options.push(("messages", "true".to_owned()));
    }
    options
}

/// Makes the slot keep the log for every consumer with a stored checkpoint, even without a reader.
/// Fences the readers if those checkpoints have moved back.
async fn expect_consumers(wal: &Wal) -> Result<()> {
    let known_before = wal.hub.list_checkpoints();
    mark_copied_checkpoints(&wal.store).await?;
    let known = checkpoints::read_positions(&wal.store).await?;
    if wal.hub.compare_checkpoints(&known_before, &known) {
        tracing::warn!(
            event = "wal_checkpoints_older",
            "the database was replaced by another copy with older checkpoints; reading again from \
             them"
        );
    }
    for (consumer, position) in known {
        wal.hub.expect_consumer(consumer, position.lsn);
    }
    Ok(())
}

/// A running replication stream.
struct Stream<'a> {
    wal: &'a Wal,
    control: &'a Connection,
    builder: ChunkBuilder,
    baselines: BaselineSampler,
    status_every: Duration,
    /// The LSN and ordinal up to which the stream has been passed to the readers.
    pushed: (Lsn, u32),
    pushed_at: Instant,
    /// Whether events have arrived since the last baseline query began.
    has_new_events: bool,
    sampled_at: Instant,
    sample_query: Option<BoxFuture<'a, Result<BaselineSample>>>,
    /// When the walsender was last known to be alive.
    heard_at: Instant,
    /// A running check of a walsender that has been silent.
    liveness_check: Option<BoxFuture<'a, Result<()>>>,
    /// The number of bytes received, as of the previous turn of the loop.
    received_bytes: u64,
    pacer: ReadPacer,
}

impl<'a> Stream<'a> {
    /// Receives the stream until no reader is left, or until the session must end, for example to
    /// restart for a reader that fell behind.
    async fn run(&mut self, walsender: &mut SlotStream, backoff: &mut Backoff) -> Result<()> {
        let mut status = interval(self.status_every);
        status.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut linger = None;
        loop {
            let received = walsender.received_bytes();
            if std::mem::replace(&mut self.received_bytes, received) != received {
                // Any received byte is a sign of life, because one long message can take longer
                // than `SILENCE` to arrive.
                self.heard_at = Instant::now();
            }
            let room = self.wal.hub.has_room();
            if !room {
                // The socket is not read while the buffer is full, so silence means nothing.
                self.heard_at = Instant::now();
            }
            if room && self.drain(walsender).await? {
                backoff.reset();
            }
            if walsender.is_renewal_due() {
                Box::pin(walsender.renew(self.wal.store.connections(), self.control)).await?;
                self.heard_at = Instant::now();
            }
            let is_pausing = self.pacer.is_pausing();
            tokio::select! {
                biased;
                _ = status.tick() => {
                    self.run_periodic_work(walsender).await?;
                    if is_abandoned(self.wal, &mut linger) {
                        return Ok(());
                    }
                }
                () = self.wal.hub.wake_session.notified() => {
                    if self.wal.hub.must_restart() || is_abandoned(self.wal, &mut linger) {
                        return Ok(());
                    }
                }
                sample = async { self.sample_query.as_mut().expect("guarded").await },
                    if self.sample_query.is_some() =>
                {
                    self.sample_query = None;
                    self.baselines.handle_sample(self.wal, sample)?;
                }
                outcome = async { self.liveness_check.as_mut().expect("guarded").await },
                    if self.liveness_check.is_some() =>
                {
                    self.liveness_check = None;
                    self.handle_liveness_check(outcome)?;
                }
                () = self.pacer.wait_for_pause(), if is_pausing => {}
                frame = walsender.next(), if room && !is_pausing => {
                    let frame = self.check_decoding(frame)?;
                    self.handle_frame(walsender, frame).await?;
                }
            }
        }
    }

    /// Handles the frames that have arrived, and passes their events to the readers. Returns
    /// whether it passed any.
    async fn drain(&mut self, walsender: &mut SlotStream) -> Result<bool> {
        while self.builder.bytes() < CHUNK_BYTES {
            let Some(frame) = self.check_decoding(walsender.buffered())? else { break };
            self.handle_frame(walsender, frame).await?;
        }
        if self.builder.is_empty() || self.is_chunk_held() {
            return Ok(false);
        }
        self.push(walsender.flow()).await?;
        self.has_new_events = true;
        Ok(true)
    }

    /// Records whether an error of the replication connection means that the log can't be decoded.
    fn check_decoding<T>(&mut self, received: Result<T>) -> Result<T> {
        received.inspect_err(|error| self.builder.is_undecodable = is_decoding_error(error))
    }

    /// Returns whether the decoded events must wait for the rest of their transaction, which could
    /// show that event ids were reused.
    fn is_chunk_held(&self) -> bool {
        self.builder.is_awaiting_ids() && self.builder.bytes() < CHUNK_BYTES
    }

    async fn push(&mut self, flow: Flow) -> Result<()> {
        if let Some(ids) = &mut self.builder.ids {
            let report = with_answer_timeout(self.wal, None, ids.report(&self.wal.store));
            if let Some(id_state) = Box::pin(report).await? {
                self.baselines.check_mapping(Some(&id_state.version))?;
            }
        }
        let chunk = self.builder.take();
        self.pushed = chunk.end;
        self.pushed_at = Instant::now();
        let was_full = chunk.bytes >= CHUNK_BYTES;
        self.pacer.read(chunk.events.len(), was_full, flow, self.pushed_at);
        self.wal.hub.push(chunk);
        Ok(())
    }

    async fn handle_frame(&mut self, walsender: &mut SlotStream, frame: Frame) -> Result<()> {
        self.heard_at = Instant::now();
        match frame {
            Frame::Data { payload, .. } => {
                self.builder.handle_message(payload)?;
                let Some((relation, limits)) = self.builder.new_limits.take() else {
                    return Ok(());
                };
                walsender.limit_columns(relation, limits);
                let wal = self.wal;
                if self.baselines.mapping.is_some() {
                    // The server describes a table again after each TRUNCATE, which may have
                    // restarted the sequence of the event ids.
                    with_answer_timeout(wal, None, wal.check_event_ids(Some(0))).await?;
                }
                // The server also describes a table again after a change of the publication, which
                // may have left out rows before those that follow.
                let sample = with_answer_timeout(wal, None, sample_on_control(wal, self.control));
                self.baselines.check_unchanged(sample.await?).map(drop)
            }
            Frame::Keepalive { end, reply } => {
                self.builder.advance_if_idle(end);
                self.wal.hub.record_received(end);
                if reply { self.ping(walsender).await } else { Ok(()) }
            }
            Frame::End => Err(Error::transient("the server ended the stream")),
        }
    }

    async fn ping(&mut self, walsender: &mut SlotStream) -> Result<()> {
        walsender.ping(self.heard_at.elapsed() >= ASK_AFTER).await
    }

    /// Acts on the check of a server process that has been silent.
    fn handle_liveness_check(&mut self, outcome: Result<()>) -> Result<()> {
        if outcome.is_err() && self.heard_at.elapsed() >= SILENCE {
            // The cause is probably the network or the server, so the pooled connections are dead
            // too.
            self.wal.store.connections().invalidate_all(self.control);
            return outcome;
        }
        self.heard_at = Instant::now();
        Ok(())
    }

    /// Does the periodic work that is due: a status update, a liveness check, the position of a
    /// quiet stream, and a baseline query.
    async fn run_periodic_work(&mut self, walsender: &mut SlotStream) -> Result<()> {
        if self.control.client.is_closed() {
            // A server that shuts down waits for its walsenders, so the stream must end at once.
            return Err(Error::transient("the server ended the connection"));
        }
        self.ping(walsender).await?;
        Box::pin(walsender.acknowledge(self.control, self.wal.hub.lsn_to_acknowledge())).await?;
        self.wal.counts.record_unknown(self.builder.unknown_messages);
        if self.liveness_check.is_none() && self.heard_at.elapsed() >= SILENCE {
            self.liveness_check =
                Some(check_backend(self.wal.store.connections(), walsender.pid()));
        }
        let end = self.builder.end();
        let quiet = end.0.0.saturating_sub(self.pushed.0.0);
        let is_due = quiet >= IDLE_BYTES
            || quiet > 0 && self.pushed_at.elapsed() >= IDLE_AFTER
            || self.wal.mark.is_between(self.pushed.0, end.0);
        if is_due && !self.is_chunk_held() {
            self.push(walsender.flow()).await?;
        }
        let due = if self.has_new_events { BASELINE_EVERY } else { CHECK_EVERY };
        if self.sample_query.is_none() && self.sampled_at.elapsed() >= due {
            self.sampled_at = Instant::now();
            self.baselines.has_new_events |= std::mem::take(&mut self.has_new_events);
            self.sample_query = Some(baselines::sample_on_pool(self.wal));
        }
        Ok(())
    }
}
