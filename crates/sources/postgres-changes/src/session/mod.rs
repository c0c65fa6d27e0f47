//! Reads a consumer's slot, in one replication session after another.
//!
//! Invariant: a session starts from the database's state, after all that the last session handed
//! out is checkpointed. A session sends its status updates in time, whatever its sink does.

pub(crate) mod checkpoints;
pub(crate) mod keys;
pub(crate) mod output;
pub(crate) mod slot;
pub(crate) mod state;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use postrider_core::{Backoff, Error, ErrorKind, Result};
use postrider_postgres_connect::error::{code_of, failed};
use postrider_postgres_replication::{Frame, Lsn, Walsender};
use postrider_postgres_session::log::{
    ReadPacer, SILENCE, SlotStream, StreamRequest, check_backend, check_slot_unmoved,
    read_status_interval,
};
use postrider_postgres_session::{Connection, query_pinned, quote_identifier};
use postrider_source_postgres_wal::origin::mark_copied_checkpoints;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_postgres::types::Type;

use crate::config::SnapshotMode;
use crate::publication;
use crate::session::output::Output;
use crate::session::slot::{SessionStart, to_confirmed};
use crate::shared::{Progress, SharedState};
use crate::stream::Stream;

/// Takes a shared advisory lock for the reader of slot `$1`, and never waits. A rolling upgrade
/// from 0.1.3 needs it: beside a reader without the lock, that release's `init` puts row filters
/// into the publication, where they can make the application's updates fail.
const ANNOUNCE: &str = "SELECT pg_try_advisory_lock_shared(1886352244, hashtext($1))";

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// After a session that lasted this long, the backoff starts again from its shortest wait.
const STABLE_SESSION: Duration = Duration::from_secs(10);
/// The timeout for a request that the server can answer without waiting.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// After a read of this many bytes, more data is probably waiting, so the next read is not delayed.
const FULL_READ_BYTES: u64 = 64 << 10;
const LATE_FRAME_TIMEOUT: Duration = Duration::from_millis(100);
/// Turns off `quote_all_identifiers`, which would change the text of `regclass` and similar types.
const PLAIN_NAMES: &str = "SET quote_all_identifiers = off";

/// Runs one replication session after another, until the task is dropped or an error can't be
/// retried.
pub(crate) async fn run(mut output: Output) {
    let mut backoff = BACKOFF;
    loop {
        let began = Instant::now();
        let Err(error) = read_session(&mut output).await;
        let error = output.join_task().await.err().unwrap_or(error);
        output.shared.reconnects.fetch_add(1, Ordering::Relaxed);
        if began.elapsed() > STABLE_SESSION {
            backoff.reset();
        }
        if output.shared.config.snapshot == SnapshotMode::WhenNeeded {
            output.is_slot_unreadable |= is_publication_missing(&error);
        }
        let wait = backoff.next_wait(&error);
        let is_retryable = error.is_retryable();
        if error.kind() == ErrorKind::Permanent {
            // The relay opens another reader, which can start only at the checkpoint.
            output.wait_for_checkpoint().await;
        }
        output.send_error(error).await;
        if !is_retryable {
            return std::future::pending().await;
        }
        output.wait_for_checkpoint().await;
        sleep(wait).await;
    }
}

async fn await_answer<T>(answer: impl Future<Output = Result<T>>) -> Result<T> {
    let late = |_| Err(Error::transient("no answer from the server in time; reconnecting"));
    timeout(ANSWER_TIMEOUT, answer).await.unwrap_or_else(late)
}

/// Connects, finds where the consumer continues, and reads from there. It ends only with an error.
async fn read_session(output: &mut Output) -> Result<std::convert::Infallible> {
    let shared = Arc::clone(&output.shared);
    let connections = shared.store.connections();
    mark_copied_checkpoints(&shared.store).await?;
    let stored = checkpoints::load(&shared.store, &output.consumer).await?;
    if stored.position != output.sent_position {
        return Err(Error::fenced(
            "the checkpoint has changed; reading restarts at the checkpoint",
        ));
    }
    // Check the publications before a slot is created, because a slot that is older than its
    // publication can't be read.
    publication::check(&shared).await?;
    let mut walsender = Walsender::connect(connections.hosts()).await?;
    let system = await_answer(walsender.identify()).await?;
    let start = slot::prepare(output, &mut walsender, system, &stored).await?;
    output.is_slot_unreadable = false;
    let mut connection =
        await_answer(ReplicationConnection::start(output, walsender, &start)).await?;
    let mut stream =
        Stream::new(output, system, &start, stored, Arc::clone(&connection.ack_limit))?;
    connection.keep_alive(stream.begin(&start)).await?;
    read_frames(&mut connection, &mut stream, &start).await
}

/// Feeds the slot's frames to the stream, in rounds, until an error ends the session.
async fn read_frames(
    connection: &mut ReplicationConnection,
    stream: &mut Stream<'_>,
    start: &SessionStart,
) -> Result<std::convert::Infallible> {
    let mut pacer = ReadPacer::new(Instant::now());
    loop {
        let received = connection.walsender.received_bytes();
        let frame = connection.receive(stream.next_deadline(), &mut pacer).await;
        let mut frame = frame.map_err(|error| explain(&start.slot, error))?;
        // Apply every frame that has arrived. A filter looks ahead, to judge many rows at once.
        let mut count = 0;
        while let Some(next) = frame {
            count += 1;
            while stream.filters.has_room()
                && let Some(later) = connection.take_buffered(start)?
            {
                stream.filters.ahead.push_back(later);
            }
            connection.keep_alive(stream.apply(next)).await?;
            frame = match stream.filters.ahead.pop_front() {
                None => connection.take_buffered(start)?,
                later => later,
            };
        }
        connection.keep_alive(stream.catch_up()).await?;
        // No frame is received while a scan holds the log back, because each would stay in memory.
        while stream.is_waiting_for_scan() {
            connection.keep_alive(sleep_until(stream.next_deadline()).map(Ok)).await?;
            connection.keep_alive(stream.catch_up()).await?;
        }
        let is_behind = connection.walsender.received_bytes() - received >= FULL_READ_BYTES;
        let has_more = is_behind || stream.has_snapshot_work();
        pacer.read(count, has_more, connection.walsender.flow(), Instant::now());
    }
}

/// Returns whether the error means that a publication is missing. Before version 18, the server
/// stops for good at a change that was logged while a publication was missing. It gives the same
/// code for a missing slot, which is replaced anyway.
fn is_publication_missing(error: &Error) -> bool {
    code_of(error) == Some("42704")
}

/// Makes an error about the slot transient, so that the next session examines the slot and names
/// the remedy.
fn explain(slot: &str, error: Error) -> Error {
    let explained = match code_of(&error) {
        Some("42704") => {
            Error::transient(format!("replication slot {slot} or a publication was dropped"))
                .with_remedy(
                    "if this error repeats, drop the slot and set snapshot = \"when_needed\"",
                )
        }
        Some(code) if code.starts_with("22") || code == "54000" => {
            Error::transient(format!("the server can't decode a change in replication slot {slot}"))
                .with_remedy(
                    "find the cause in the server's log and correct the data, then drop the slot \
                     and set snapshot = \"when_needed\"",
                )
        }
        _ => return error,
    };
    explained.with_source(error)
}

/// The replication connection, and the status updates that keep it alive.
struct ReplicationConnection {
    shared: Arc<SharedState>,
    walsender: SlotStream,
    /// An ordinary connection that closes when the server shuts down. That is the signal to
    /// disconnect, because the server's shutdown waits for the replication connection.
    control: Connection,
    progress: Arc<Progress>,
    status: Interval,
    /// The highest LSN that may be acknowledged to the slot. The [`Stream`] keeps it up to date.
    ack_limit: Arc<AtomicU64>,
    confirmed: Lsn,
    system: u64,
    /// When the current silence began, and how many bytes had been received by then.
    silent_since: Option<(Instant, u64)>,
}

impl ReplicationConnection {
    async fn start(
        output: &Output,
        mut walsender: Walsender,
        start: &SessionStart,
    ) -> Result<Self> {
        let shared = Arc::clone(&output.shared);
        let connections = shared.store.connections();
        let control = connections.connect_dedicated().await?;
        let announced = query_pinned(&control.client, ANNOUNCE, &[(&start.slot, Type::TEXT)]).await;
        announced.map_err(failed("announce the reader"))?;
        let mut status = interval(read_status_interval(&control).await?);
        status.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let system = walsender.identify().await?.system;
        let names = shared.config.list_publications().map(|name| quote_identifier(&name)).join(",");
        let options = vec![("proto_version", "1".to_owned()), ("publication_names", names)];
        walsender.query(PLAIN_NAMES).await?;
        let setup = Some(PLAIN_NAMES.to_owned());
        let request = StreamRequest { slot: start.slot.clone(), options, setup };
        let started = SlotStream::start(walsender, request, start.lsn).await;
        let walsender = started.map_err(|error| explain(&start.slot, error))?;
        check_slot_unmoved(connections, &start.slot, start.lsn).await?;
        Ok(Self {
            shared,
            walsender,
            control,
            progress: Arc::clone(&output.progress),
            status,
            ack_limit: Arc::new(AtomicU64::new(start.lsn.0)),
            confirmed: start.lsn,
            system,
            silent_since: None,
        })
    }

    /// Runs `work`, and sends status updates to the server meanwhile.
    async fn keep_alive<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                _ = self.status.tick() => self.send_status().await?,
            }
        }
    }

    /// Acknowledges the log up to the stored checkpoint, but not beyond `ack_limit`.
    async fn send_status(&mut self) -> Result<()> {
        if self.control.client.is_closed() {
            return Err(Error::transient("the server ended the connection"));
        }
        let durable =
            self.progress.durable.borrow().filter(|position| position.system == self.system);
        if let Some(durable) = durable {
            let ack_limit = Lsn(self.ack_limit.load(Ordering::Relaxed));
            self.confirmed = self.confirmed.max(to_confirmed(durable).min(ack_limit));
        }
        self.walsender.ping(true).await?;
        Box::pin(self.walsender.acknowledge(&self.control, self.confirmed)).await
    }

    /// Returns a frame that has arrived already.
    fn take_buffered(&mut self, start: &SessionStart) -> Result<Option<Frame>> {
        self.walsender.buffered().map_err(|error| explain(&start.slot, error))
    }

    /// Returns the next frame, or `None` at the deadline.
    async fn receive(&mut self, deadline: Instant, pacer: &mut ReadPacer) -> Result<Option<Frame>> {
        pacer.wait_for_pause().await;
        loop {
            if self.walsender.is_renewal_due() {
                let connections = self.shared.store.connections();
                Box::pin(self.walsender.renew(connections, &self.control)).await?;
                self.silent_since = None;
            }
            tokio::select! {
                biased;
                _ = self.status.tick() => self.send_status().await?,
                frame = self.walsender.next() => {
                    self.silent_since = None;
                    return frame.map(Some);
                }
                () = sleep_until(deadline) => return self.check_silence().await,
            }
        }
    }

    /// Checks the server's process after a long silence. Silence alone is no failure, because a
    /// server that decodes a large transaction sends nothing either.
    async fn check_silence(&mut self) -> Result<Option<Frame>> {
        let received = self.walsender.received_bytes();
        match self.silent_since.filter(|(_, before)| *before == received) {
            Some((since, _)) if since.elapsed() < SILENCE => return Ok(None),
            Some(_) => {
                let shared = Arc::clone(&self.shared);
                let pid = self.walsender.pid();
                let connections = shared.store.connections();
                let backend_check = self.keep_alive(check_backend(connections, pid)).await;
                // The process may have sent a frame during the check.
                if let Ok(frame) = timeout(LATE_FRAME_TIMEOUT, self.walsender.next()).await {
                    self.silent_since = None;
                    return frame.map(Some);
                }
                if self.walsender.received_bytes() == received {
                    backend_check.inspect_err(|_| connections.invalidate_all(&self.control))?;
                }
            }
            None => {}
        }
        self.silent_since = Some((Instant::now(), received));
        Ok(None)
    }
}
