//! A slot's stream that moves the slot without becoming a synchronous standby.
//!
//! Invariant: the connection never keeps a flush position, and the server does not count a
//! connection without one as a standby. While `synchronous_standby_names` matches the connection,
//! it sends no flush position at all.
//!
//! But a flush position is the only way to move a slot that is being read. So while the setting
//! does not match, one write sends the position and takes it back. Otherwise the stream is
//! "renewed": it ends between two transactions, SQL moves the slot, and a new connection continues.
//! Callers see one stream.

use std::pin::pin;
use std::time::Duration;

use postrider_core::{Error, ErrorKind, Notice, Result};
use postrider_postgres_connect::codes;
use postrider_postgres_connect::error::failed;
use postrider_postgres_replication::{Frame, Lsn, Walsender};
use tokio::time::{Instant, timeout};
use tokio_postgres::types::Type;

use crate::connections::Connections;
use crate::log::liveness::watch_backend;
use crate::log::pacer::Flow;
use crate::quote::quote_literal;
use crate::server::Connection;
use crate::statement::{PIN_LOCALLY, Param, ReadCell, only_row, query_pinned};

/// The least time between two renewals, in which the stream reconnects so that SQL can move the
/// slot. Each makes the server read some of its log again.
const RENEW_EVERY: Duration = Duration::from_secs(10);
/// The timeout for checking `synchronous_standby_names`. After it, the slot is not moved until the
/// next call of `acknowledge`. The caller's own liveness check notices a server that is gone.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// How often the stream sends a status while `synchronous_standby_names` is being checked, so that
/// no `wal_sender_timeout` expires.
const PING_EVERY: Duration = Duration::from_millis(100);
/// No frame is read while `synchronous_standby_names` is checked. So the next check waits this many
/// times as long as the last check took.
const CHECK_PAUSE_FACTOR: u32 = 5;
/// A transaction that is sent more than this many microseconds after its commit is part of a
/// backlog.
const BACKLOG_US: i64 = 1_000_000;
/// A read that returns fewer bytes than this is assumed to have emptied the socket.
const SMALL_READ_BYTES: u64 = 16 << 10;

/// Whether `synchronous_standby_names` matches this session: by `*`, or by its `application_name`
/// in any case, quoted or not.
macro_rules! is_named {
    () => {
        r#"EXISTS (SELECT FROM regexp_matches(current_setting('synchronous_standby_names'),
                '"((?:[^"]|"")*)"|([^[:space:],()"]+)', 'g') AS m
            WHERE lower(coalesce(replace(m[1], '""', '"'), m[2]))
                IN ('*', lower(current_setting('application_name'))))"#
    };
}

/// Returns whether the stream must not send a flush position, the current snapshot's `xmin`, and
/// the id of this server process.
///
/// `synchronous_standby_names` can change right after the answer. A flush position then still
/// confirms no waiting commit: either no commit waited, or the checkpoint's own commit has waited
/// for the real standbys. That fails if standbys are named but the relay's commits do not wait for
/// their disks, so no position is sent in that case either.
const CHECK_STANDBY_NAMES: &str = concat!(
    "SELECT ",
    is_named!(),
    " OR current_setting('synchronous_standby_names') <> ''
            AND current_setting('synchronous_commit') NOT IN ('on', 'remote_apply'),
        pg_snapshot_xmin(pg_current_snapshot())::text, pg_backend_pid()"
);

/// Returns whether process `$2` reads slot `$1` on this server, and the slot has not passed `$3`.
const IS_CONTINUED: &str = "SELECT EXISTS (SELECT FROM pg_replication_slots
    WHERE slot_name = $1 AND active_pid = $2 AND confirmed_flush_lsn <= $3::text::pg_lsn)";

/// Returns a notice if `synchronous_standby_names` matches the relay, so that streams must
/// reconnect to move their slots.
pub async fn advise_on_standby_names(connections: &Connections) -> Result<Option<Notice>> {
    let sql = concat!("SELECT ", is_named!());
    let rows = connections.query("check the server's settings", sql, &[]).await?;
    Ok(only_row(&rows)?.cell::<bool>(0)?.then(|| {
        codes::TABLES_STANDBY_NAME.notice(format!(
            "synchronous_standby_names matches the relay, so it reconnects every {} s to move its \
             slot without counting as a standby",
            RENEW_EVERY.as_secs()
        )).with_remedy("to avoid these pauses, list the standbys by name")
    }))
}

/// Reads how often to send a status: three times within `wal_sender_timeout`, and every second.
pub async fn read_status_interval(control: &Connection) -> Result<Duration> {
    let sql = "SELECT least(1000, nullif(
        (extract(epoch FROM current_setting('wal_sender_timeout')::interval) * 333)::bigint, 0))";
    let rows = query_pinned(&control.client, sql, &[]).await.map_err(failed("read a setting"))?;
    Ok(Duration::from_millis(only_row(&rows)?.cell::<i64>(0)?.unsigned_abs().clamp(1, 1_000)))
}

/// Returns whether a transaction was sent long after its commit. Both times are the server's. A
/// Begin message has the commit time after its tag and its LSN.
fn is_sent_late(begin: &[u8], sent_at: i64) -> bool {
    let committed_at = begin.get(9..).and_then(<[u8]>::first_chunk);
    committed_at.is_some_and(|at| sent_at.saturating_sub(i64::from_be_bytes(*at)) > BACKLOG_US)
}

/// What a connection needs to stream from a slot.
pub struct StreamRequest {
    /// The slot's name.
    pub slot: String,
    /// The options for `pgoutput`.
    pub options: Vec<(&'static str, String)>,
    /// A statement that the first connection has run, such as one that sets the time zone. The
    /// stream runs it again whenever it reconnects.
    pub setup: Option<String>,
}

/// A planned move of the slot by SQL, for which the stream must reconnect. It waits until the
/// current transaction has been received completely.
struct Renewal {
    to: Lsn,
    /// The id of the oldest open transaction when this move of the slot was planned.
    xmin: String,
    control_pid: i32,
}

/// The stream of a slot. The argument `control` of its methods is an SQL connection, which must
/// lead to the same server as the stream.
pub struct SlotStream {
    walsender: Walsender,
    request: StreamRequest,
    /// Every transaction that ends at or before this LSN has been returned to the caller.
    handed_out: Lsn,
    is_in_transaction: bool,
    acknowledged: Lsn,
    next_check: Instant,
    planned: Option<Renewal>,
    renewed_at: Option<Instant>,
    /// The id of the oldest open transaction at each of the last two reconnections that moved the
    /// slot.
    recent_xmins: [String; 2],
    /// The bytes that were received on the stream's earlier connections.
    earlier_bytes: u64,
    /// Whether the last transaction was part of a backlog.
    is_late: bool,
    is_socket_empty: bool,
}

impl SlotStream {
    /// Starts the stream at `from`, the slot's position.
    pub async fn start(
        mut walsender: Walsender,
        request: StreamRequest,
        from: Lsn,
    ) -> Result<Self> {
        walsender.start(&request.slot, from, &request.options).await?;
        Ok(Self {
            walsender,
            request,
            handed_out: from,
            is_in_transaction: false,
            acknowledged: from,
            next_check: Instant::now(),
            planned: None,
            renewed_at: None,
            recent_xmins: Default::default(),
            earlier_bytes: 0,
            is_late: false,
            is_socket_empty: false,
        })
    }

    /// Returns the id of the server process, which changes whenever the stream reconnects to move
    /// its slot.
    pub fn pid(&self) -> i32 {
        self.walsender.pid().cast_signed()
    }

    /// Returns how many bytes the server has sent.
    pub fn received_bytes(&self) -> u64 {
        self.earlier_bytes + self.walsender.received_bytes()
    }

    /// Returns whether the server or the reader is behind, judged by the last transaction and the
    /// last read.
    pub fn flow(&self) -> Flow {
        match (self.is_late, self.is_socket_empty) {
            (false, _) => Flow::Live,
            (true, false) => Flow::ReaderBehind,
            (true, true) => Flow::ServerBehind,
        }
    }

    /// As [`Walsender::limit_columns`]. The limits end when the stream reconnects to move its slot.
    /// The server then describes each table again, so the caller can set them again.
    pub fn limit_columns(&mut self, relation: u32, max_bytes: Vec<usize>) {
        self.walsender.limit_columns(relation, max_bytes);
    }

    /// Returns the next frame. Cancel-safe.
    pub async fn next(&mut self) -> Result<Frame> {
        let before = self.received_bytes();
        let frame = self.walsender.next().await;
        self.is_socket_empty = (1..SMALL_READ_BYTES).contains(&(self.received_bytes() - before));
        if let Ok(frame) = &frame {
            self.follow(frame);
        }
        frame
    }

    /// Returns the next frame if it has arrived. Returns `None` while the stream must first
    /// reconnect to move its slot (`is_renewal_due`).
    #[inline]
    pub fn buffered(&mut self) -> Result<Option<Frame>> {
        if self.is_renewal_due() {
            return Ok(None);
        }
        let frame = self.walsender.buffered();
        if let Ok(Some(frame)) = &frame {
            self.follow(frame);
        }
        frame
    }

    /// Tracks the LSN at which a new connection would continue. For a commit, and for a message
    /// outside a transaction, the frame's `start` is the end of the WAL record.
    #[inline]
    fn follow(&mut self, frame: &Frame) {
        let reached = match frame {
            Frame::Data { start, sent_at, payload, .. } => {
                match payload.first() {
                    Some(b'B') => {
                        self.is_in_transaction = true;
                        self.is_late = is_sent_late(payload, *sent_at);
                    }
                    Some(b'C') => self.is_in_transaction = false,
                    _ => {}
                }
                *start
            }
            Frame::Keepalive { end, .. } => *end,
            Frame::End => return,
        };
        if !self.is_in_transaction {
            self.handed_out = self.handed_out.max(reached);
        }
    }

    /// Tells the server that the reader is alive. With `ask`, the server must reply.
    pub async fn ping(&mut self, ask: bool) -> Result<()> {
        self.walsender.ping(self.acknowledged, ask).await
    }

    /// Moves the slot to `durable`. If that could make the stream a synchronous standby, it plans a
    /// reconnection instead, in which `renew` moves the slot by SQL. It costs a query, so call it
    /// about once a second.
    pub async fn acknowledge(&mut self, control: &Connection, durable: Lsn) -> Result<()> {
        let began = Instant::now();
        if began < self.next_check {
            return Ok(());
        }
        let needed = self.acknowledge_in_stream(control, durable).await?;
        self.next_check = Instant::now() + began.elapsed() * CHECK_PAUSE_FACTOR;
        let Some(renewal) = needed else { return Ok(()) };
        // The server keeps and rereads the log from the start of the oldest open transaction. While
        // that transaction stays open, more reconnections to move the slot would take ever longer
        // and free no log.
        let is_held = self.recent_xmins.iter().all(|seen| *seen == renewal.xmin);
        if !is_held && self.renewed_at.is_none_or(|at| at.elapsed() >= RENEW_EVERY) {
            self.planned = Some(renewal);
        }
        Ok(())
    }

    /// Moves the slot to `to` with a flush position. If that could make the stream a synchronous
    /// standby, it sends nothing, and returns the plan to move the slot by SQL instead.
    async fn acknowledge_in_stream(
        &mut self,
        control: &Connection,
        to: Lsn,
    ) -> Result<Option<Renewal>> {
        if to <= self.acknowledged {
            return Ok(None);
        }
        let began = Instant::now();
        let mut check = pin!(query_pinned(&control.client, CHECK_STANDBY_NAMES, &[]));
        let rows = loop {
            match timeout(PING_EVERY, &mut check).await {
                Ok(rows) => break rows.map_err(failed("read a setting"))?,
                Err(_) if began.elapsed() >= ANSWER_WITHIN => return Ok(None),
                Err(_) => self.ping(false).await?,
            }
        };
        let row = only_row(&rows)?;
        if row.cell(0)? {
            return Ok(Some(Renewal { to, xmin: row.cell(1)?, control_pid: row.cell(2)? }));
        }
        if self.walsender.acknowledge(to).await? {
            self.acknowledged = to;
            self.planned = None;
        }
        Ok(None)
    }

    /// Returns whether [`Self::renew`] should be called before the next frame is read.
    #[inline]
    pub fn is_renewal_due(&self) -> bool {
        !self.is_in_transaction && self.planned.is_some()
    }

    /// Ends the stream, moves the slot by SQL and continues on a new connection, if `acknowledge`
    /// has planned that and no transaction is being received.
    ///
    /// # Errors
    /// `Transient`; the caller must then read the slot's state again. After an error or a dropped
    /// call, the stream is unusable.
    pub async fn renew(&mut self, connections: &Connections, control: &Connection) -> Result<()> {
        let due = if self.is_renewal_due() { self.planned.take() } else { None };
        let Some(renewal) = due else { return Ok(()) };
        self.replace_connection(connections, control, &renewal).await.map_err(|error| {
            let slot = &self.request.slot;
            let notice = error.to_notice().prefixed(&format!("move replication slot {slot}: "));
            notice.to_error(ErrorKind::Transient)
        })?;
        self.renewed_at = Some(Instant::now());
        self.recent_xmins.swap(0, 1);
        self.recent_xmins[1] = renewal.xmin;
        Ok(())
    }

    async fn replace_connection(
        &mut self,
        connections: &Connections,
        control: &Connection,
        renewal: &Renewal,
    ) -> Result<()> {
        // Connecting first keeps the pause short. It may fail, if the server has no room for
        // another walsender until the old connection has closed.
        let early = Walsender::connect(connections.hosts()).await;
        self.leave_and_advance(connections, control, renewal).await?;
        let mut next = match early {
            Ok(next) => next,
            Err(_) => Walsender::connect(connections.hosts()).await?,
        };
        let pid = next.pid().cast_signed();
        let StreamRequest { slot, options, setup } = &self.request;
        let from = self.handed_out;
        let continued = async {
            if let Some(setup) = setup {
                next.query(setup).await?;
            }
            next.start(slot, from, options).await?;
            // The server starts at the slot's own position if somebody has moved it meanwhile.
            let from = from.to_string();
            let params: [Param<'_>; 3] =
                [(slot, Type::TEXT), (&pid, Type::INT4), (&from, Type::TEXT)];
            let rows = query_pinned(&control.client, IS_CONTINUED, &params).await;
            only_row(&rows.map_err(failed("check the slot"))?)?.cell::<bool>(0)
        };
        if !watch_backend(connections, pid, continued).await? {
            return Err(Error::transient("another process moved it, or another server answers"));
        }
        self.earlier_bytes = self.received_bytes();
        self.walsender = next;
        Ok(())
    }

    async fn leave_and_advance(
        &mut self,
        connections: &Connections,
        control: &Connection,
        renewal: &Renewal,
    ) -> Result<()> {
        let to = renewal.to.min(self.handed_out).max(self.acknowledged);
        self.walsender.leave().await?;
        // Advancing reads all the log in between, so it gets no timeout. `to` is at least the
        // acknowledged LSN, because the server refuses to move a slot back.
        let sql = format!(
            "{PIN_LOCALLY} SET LOCAL statement_timeout = 0; \
             SELECT pg_replication_slot_advance({}, '{to}')",
            quote_literal(&self.request.slot)
        );
        let advance = async { control.client.batch_execute(&sql).await.map_err(failed("advance")) };
        watch_backend(connections, renewal.control_pid, advance).await?;
        self.acknowledged = to;
        Ok(())
    }

    /// Moves the slot to `durable`, and ends the stream.
    pub async fn finish(
        mut self,
        connections: &Connections,
        control: &Connection,
        durable: Lsn,
    ) -> Result<()> {
        match self.acknowledge_in_stream(control, durable).await {
            Ok(Some(renewal)) => self.leave_and_advance(connections, control, &renewal).await,
            Ok(None) | Err(_) => self.walsender.leave().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_is_late_by_its_commit_time_and_never_by_a_cut_message() {
        let committed_at: i64 = 800_000_000_000_000;
        let begin = [&b"B"[..], &[0xff; 8], &committed_at.to_be_bytes(), &[0xff; 4]].concat();
        assert!(is_sent_late(&begin, committed_at + BACKLOG_US + 1));
        assert!(!is_sent_late(&begin, committed_at + BACKLOG_US));
        assert!(!is_sent_late(&begin, i64::MIN), "the clock went back");
        assert!((0..17).all(|length| !is_sent_late(&begin[..length], i64::MAX)));
    }
}
