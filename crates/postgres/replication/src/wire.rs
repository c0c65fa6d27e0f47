//! A replication connection: creates slots and streams the log.
//!
//! Invariant: after a cancelled command, the connection refuses further commands, so that no answer
//! is taken for another command's. Only the newest status update waits to be sent.

mod commands;

use std::time::Duration;

use futures_util::future::BoxFuture;
use postgres_protocol::message::frontend;
use postrider_core::{Error, Result};
use postrider_postgres_connect::{Host, Hosts};
use tokio::io::{AsyncRead, AsyncWrite};

pub use self::commands::SlotKind;
use self::commands::{create_slot_command, start_replication_command};
use crate::error::replication_error;
use crate::frames::{self, Frame, FrameError, FramedStream, Message};
use crate::login::{
    self, AuthenticatedConnection, Stream, is_replication_unsupported, pooler_error,
};
use crate::lsn::Lsn;

/// The most rows in an answer. No command of this crate returns more.
const ROWS_MAX: usize = 1_000;
/// How long to wait for the server to end the stream. Data that is still in flight arrives first.
const FINISH_WITHIN: Duration = Duration::from_secs(5);
const ACTION: &str = "read the log";

/// A replication connection. Dropping it closes the socket. Once the server notices, it ends the
/// session and drops its temporary slots.
pub struct Walsender {
    wire: Wire<Box<dyn Stream>>,
    version: u32,
    pid: u32,
}

/// The server's answer to `IDENTIFY_SYSTEM`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct System {
    /// The cluster's identifier; physical copies share it.
    pub system: u64,
    /// The timeline that the server writes.
    pub timeline: u32,
    /// The LSN up to which the server has flushed its log.
    pub flushed: Lsn,
}

/// The LSN at which a new slot starts, and the snapshot exported at that point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotSnapshot {
    /// The slot's consistent point. The stream has the transactions that commit from here on, and
    /// the snapshot sees all earlier transactions.
    pub consistent: Lsn,
    /// The snapshot's name, for `SET TRANSACTION SNAPSHOT`. It can be imported until the next
    /// command on this connection, and a transaction that has imported it keeps it.
    pub snapshot: String,
}

impl Walsender {
    /// Connects to the first server that accepts the login. A read-only server is skipped, unless
    /// the address says `target_session_attrs=any`.
    ///
    /// # Errors
    /// `Transient` if no server is reachable. `Permanent` if the login is refused, behind a pooler
    /// that does not know replication, or without the privilege for it (42501).
    ///
    /// # Cancellation
    /// Safe: the socket is closed.
    #[inline(never)]
    pub fn connect(hosts: &Hosts) -> BoxFuture<'_, Result<Self>> {
        Box::pin(hosts.connect_first(|host| Self::connect_to(hosts, host)))
    }

    async fn connect_to(hosts: &Hosts, host: &Host) -> Result<Self> {
        let AuthenticatedConnection { frames, version, pid } = login::log_in(host).await?;
        let mut walsender = Self { wire: Wire::new(frames), version, pid };
        match walsender.identify().await {
            Err(error) if is_replication_unsupported(&error) => {
                return Err(pooler_error(&host.place.name).with_source(error));
            }
            identified => identified?,
        };
        if version >= 170_000 {
            // An exported snapshot keeps a transaction open, which `transaction_timeout` would end.
            // It is not set at login, because older servers would refuse the login.
            walsender.query("SET transaction_timeout = 0").await?;
        }
        let answer = walsender.query("SELECT pg_catalog.pg_is_in_recovery()").await?;
        hosts.check_writable(host, read_cell(&answer, 0)? == "f")?;
        Ok(walsender)
    }

    /// Returns the cluster's identity, and the LSN up to which its log is flushed.
    ///
    /// # Errors
    /// As [`Self::query`].
    pub async fn identify(&mut self) -> Result<System> {
        let rows = self.query("IDENTIFY_SYSTEM").await?;
        let wrong =
            |_| Error::corrupt("read the log: the server's answer to IDENTIFY_SYSTEM is invalid");
        Ok(System {
            system: read_cell(&rows, 0)?.parse().map_err(wrong)?,
            timeline: read_cell(&rows, 1)?.parse().map_err(wrong)?,
            flushed: Lsn::parse(read_cell(&rows, 2)?)?,
        })
    }

    /// Runs a statement or a replication command with the simple protocol, and returns its rows as
    /// text. The search path is `pg_catalog`, and the answer may have up to 4 MiB.
    ///
    /// # Errors
    /// The server's error, whose SQLSTATE `code_of` returns. `Permanent` for more than 1,000 rows.
    /// `Transient` if the connection failed, is streaming, or has an unfinished command.
    ///
    /// # Cancellation
    /// After a dropped call the connection is unusable, and it is unknown whether the statement
    /// ran.
    pub async fn query(&mut self, sql: &str) -> Result<Vec<Vec<Option<String>>>> {
        self.wire.query(sql).await
    }

    /// Creates a slot for `pgoutput`, and exports a snapshot at the slot's consistent point.
    ///
    /// It waits for all open write transactions. Meanwhile the slot is listed in
    /// `pg_replication_slots` without a `confirmed_flush_lsn`.
    ///
    /// # Errors
    /// As [`Self::query`]: 42710 if a slot of that name exists, 53400 if all slots are in use.
    ///
    /// # Cancellation
    /// As [`Self::query`]. The server process may keep waiting; terminate it by its id,
    /// [`Self::pid`].
    pub async fn create_slot(&mut self, slot: &str, kind: SlotKind) -> Result<SlotSnapshot> {
        let rows = self.query(&create_slot_command(slot, kind, self.version)).await?;
        let consistent = Lsn::parse(read_cell(&rows, 1)?)?;
        Ok(SlotSnapshot { consistent, snapshot: read_cell(&rows, 2)?.to_owned() })
    }

    /// Starts streaming at the given LSN, or at the slot's own position if that is later. Returns
    /// once the server has accepted the command.
    ///
    /// # Errors
    /// As [`Self::query`]: 42704 without a slot, 55000 if it can't be used, 55006 while another
    /// session reads from it (the cause names its process).
    ///
    /// # Cancellation
    /// As [`Self::query`].
    pub async fn start(&mut self, slot: &str, from: Lsn, options: &[(&str, String)]) -> Result<()> {
        self.wire.start(&start_replication_command(slot, from, options)).await
    }

    /// Returns the next frame of the stream, and sends any pending status meanwhile. It does not
    /// wait while frames are buffered, so a loop over it should yield now and then.
    ///
    /// # Errors
    /// The server's error; `Transient` if the connection failed; `Corrupt` for a malformed message.
    /// After any error, the connection is unusable.
    ///
    /// # Cancellation
    /// Safe.
    pub async fn next(&mut self) -> Result<Frame> {
        self.wire.next_frame().await
    }

    /// Returns the next frame if it is already buffered.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub fn buffered(&mut self) -> Result<Option<Frame>> {
        self.wire.take_buffered()
    }

    /// Tells the server that the log before `flushed` is no longer needed. It returns at once. If
    /// the server is not reading, a later call sends the newest status. With `ask`, the server must
    /// reply immediately.
    ///
    /// From then on the connection is a synchronous standby if `synchronous_standby_names` matches
    /// it. [`Self::ping`] and [`Self::acknowledge`] avoid that.
    ///
    /// # Errors
    /// `Transient` when the connection failed.
    ///
    /// # Cancellation
    /// Safe.
    pub async fn status(&mut self, flushed: Lsn, ask: bool) -> Result<()> {
        self.wire.send_status(flushed, ask).await
    }

    /// Tells the server that the reader is alive and has reached `done`. The status has no flush
    /// position, so the slot stays where it is, and the server does not count the connection as a
    /// synchronous standby. It returns at once, and sends nothing if the server is not reading.
    ///
    /// # Errors
    /// `Transient` when the connection failed.
    ///
    /// # Cancellation
    /// Safe.
    pub async fn ping(&mut self, done: Lsn, ask: bool) -> Result<()> {
        self.wire.send_positions(&[[done, Lsn(0), done]], ask).await.map(drop)
    }

    /// Moves the slot to `flushed`, with two status updates in one write: the first reports that
    /// flush position, and the second reports none. Returns `false`, and sends nothing, if the
    /// server is not reading.
    ///
    /// The server handles the two status updates one after the other. If
    /// `synchronous_standby_names` matches the connection, it is a synchronous standby in between.
    ///
    /// # Errors
    /// `Transient` when the connection failed.
    ///
    /// # Cancellation
    /// Safe.
    pub async fn acknowledge(&mut self, flushed: Lsn) -> Result<bool> {
        self.wire.send_positions(&[[flushed; 3], [flushed, Lsn(0), flushed]], false).await
    }

    /// Ends the session without a status, and waits up to five seconds until the server has closed
    /// the connection. The slot is free by then.
    ///
    /// # Errors
    /// `Transient` when the server did not close the connection in time.
    pub async fn leave(&mut self) -> Result<()> {
        self.wire.leave().await
    }

    /// Sends a last status and ends the stream cleanly, within five seconds.
    ///
    /// # Errors
    /// `Transient` when the server did not answer in time or the connection failed: whether the
    /// status arrived is unknown.
    pub async fn finish(self, flushed: Lsn) -> Result<()> {
        self.wire.finish(flushed).await
    }

    /// Sets the longest value of each column of one table, in bytes, in place of earlier limits.
    ///
    /// In a message over about 1 MiB, a longer value arrives as [`crate::Value::Oversize`]. In any
    /// table, so does a value that would take its change, old row and new, over about 36 MiB.
    pub fn limit_columns(&mut self, relation: u32, max_bytes: Vec<usize>) {
        self.wire.frames.trim_rules.columns = Some((relation, max_bytes));
    }

    /// Returns how many bytes the server has sent. It grows while a long message arrives.
    pub fn received_bytes(&self) -> u64 {
        self.wire.frames.received_bytes()
    }

    /// Returns the server's version in the form of `server_version_num`, such as 150018.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Returns the id of the server's process, for `pg_terminate_backend`.
    pub fn pid(&self) -> u32 {
        self.pid
    }
}

/// The protocol state of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WireState {
    Ready,
    /// A command was sent and its answer was not read to the end. A cancelled call leaves this
    /// state.
    AwaitingAnswer,
    Streaming,
    /// The server ended the stream, or the connection.
    Ended,
}

/// The protocol over any stream of bytes.
struct Wire<S> {
    frames: FramedStream<S>,
    state: WireState,
    /// The newest status update (its LSN, and whether it asks for a reply), while older output is
    /// unsent.
    queued_status: Option<(Lsn, bool)>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    fn new(frames: FramedStream<S>) -> Self {
        Self { frames, state: WireState::Ready, queued_status: None }
    }

    async fn send_query(&mut self, sql: &str) -> Result<()> {
        if self.state != WireState::Ready {
            return Err(Error::transient(
                "read the log: an earlier command on this connection did not finish",
            )
            .with_remedy("open a new connection"));
        }
        self.state = WireState::AwaitingAnswer;
        self.frames.allow_bytes(frames::MAX_ANSWER_BYTES);
        if frontend::query(sql, self.frames.output()).is_err() {
            self.state = WireState::Ready;
            return Err(Error::permanent("read the log: a name contains a zero byte"));
        }
        self.frames.flush().await.map_err(|error| FrameError::from(error).into_error(ACTION))
    }

    async fn read_message(&mut self) -> Result<Message> {
        let message = self.frames.read_message().await;
        message.map_err(|broken| {
            self.state = WireState::Ended;
            broken.into_error(ACTION)
        })
    }

    async fn query(&mut self, sql: &str) -> Result<Vec<Vec<Option<String>>>> {
        self.send_query(sql).await?;
        let mut answer = Ok(Vec::new());
        loop {
            let (tag, body) = match self.read_message().await {
                Ok(message) => message,
                // After a fatal error the server closes the connection. Its error says more than
                // the failed read.
                Err(broken) => return Err(answer.err().unwrap_or(broken)),
            };
            match (tag, &mut answer) {
                (frames::DATA_ROW, Ok(rows)) if rows.len() == ROWS_MAX => {
                    answer = Err(Error::permanent("read the log: an answer has too many rows"));
                }
                (frames::DATA_ROW, Ok(rows)) => match parse_row(&body) {
                    Ok(row) => rows.push(row),
                    Err(error) => answer = Err(error),
                },
                (frames::ERROR, _) => answer = Err(parse_error_response(&body)),
                (frames::READY, _) => {
                    self.state = WireState::Ready;
                    return answer;
                }
                (frames::COPY_BOTH, _) => return Err(unexpected_tag_error(tag)),
                _ => {}
            }
        }
    }

    async fn start(&mut self, sql: &str) -> Result<()> {
        self.send_query(sql).await?;
        let mut refused = None;
        loop {
            let (tag, body) = match self.read_message().await {
                Ok(message) => message,
                Err(broken) => return Err(refused.unwrap_or(broken)),
            };
            match tag {
                frames::COPY_BOTH => {
                    self.state = WireState::Streaming;
                    self.frames.allow_bytes(u64::MAX);
                    return Ok(());
                }
                frames::ERROR => refused = Some(parse_error_response(&body)),
                frames::READY => {
                    self.state = WireState::Ready;
                    return Err(refused.unwrap_or_else(|| unexpected_tag_error(tag)));
                }
                frames::NOTICE | frames::NOTIFICATION | frames::PARAMETER => {}
                _ => return Err(unexpected_tag_error(tag)),
            }
        }
    }

    async fn next_frame(&mut self) -> Result<Frame> {
        loop {
            if let Some(frame) = self.take_buffered()? {
                return Ok(frame);
            }
            let message = self.read_message().await?;
            if let Some(frame) = self.handle_message(message)? {
                return Ok(frame);
            }
            self.put_queued_status();
        }
    }

    fn take_buffered(&mut self) -> Result<Option<Frame>> {
        match self.state {
            WireState::Streaming => {}
            WireState::Ended => return Ok(Some(Frame::End)),
            WireState::Ready | WireState::AwaitingAnswer => {
                return Err(Error::transient(
                    "read the log: replication was not started on this connection",
                ));
            }
        }
        while let Some(message) = self.frames.take_buffered()? {
            if let Some(frame) = self.handle_message(message)? {
                return Ok(Some(frame));
            }
        }
        Ok(None)
    }

    /// Turns a message into a frame, or `None` if it is not part of the stream.
    fn handle_message(&mut self, (tag, body): Message) -> Result<Option<Frame>> {
        match tag {
            frames::COPY_DATA => {
                let frame = frames::parse_frame(body)?;
                if let Frame::Data { payload, .. } = &frame
                    && let Some(tag @ (b'S' | b'E')) = payload.first()
                {
                    self.frames.trim_rules.is_streamed = *tag == b'S';
                }
                Ok(Some(frame))
            }
            // A server that shuts down sends `CommandComplete` without a `CopyDone` before it.
            frames::COPY_DONE | frames::COMMAND_COMPLETE => {
                self.state = WireState::Ended;
                Ok(Some(Frame::End))
            }
            frames::ERROR => {
                self.state = WireState::Ended;
                Err(parse_error_response(&body))
            }
            frames::NOTICE | frames::NOTIFICATION | frames::PARAMETER => Ok(None),
            _ => Err(unexpected_tag_error(tag)),
        }
    }

    /// Moves the queued status update to the output buffer, if that buffer is empty.
    fn put_queued_status(&mut self) {
        if self.frames.output().is_empty()
            && let Some((flushed, ask)) = self.queued_status.take()
        {
            frames::put_status(self.frames.output(), flushed, 0, ask);
        }
    }

    async fn send_status(&mut self, flushed: Lsn, ask: bool) -> Result<()> {
        // If the replaced status update asked for a reply, the new one must ask too.
        let ask = ask || self.queued_status.is_some_and(|(_, asked)| asked);
        self.queued_status = Some((flushed, ask));
        // The first round sends the rest of the previous status update, and the second sends this
        // one.
        for _ in 0..2 {
            self.put_queued_status();
            let sent = self.frames.try_flush().await;
            sent.map_err(|error| FrameError::from(error).into_error(ACTION))?;
        }
        Ok(())
    }

    /// Sends status updates, unless earlier output is still unsent. Returns whether it sent them.
    async fn send_positions(&mut self, statuses: &[[Lsn; 3]], ask: bool) -> Result<bool> {
        let failed = |error| FrameError::from(error).into_error(ACTION);
        self.frames.try_flush().await.map_err(failed)?;
        if !self.frames.output().is_empty() {
            return Ok(false);
        }
        for positions in statuses {
            frames::put_positions(self.frames.output(), *positions, 0, ask);
        }
        self.frames.try_flush().await.map_err(failed)?;
        Ok(true)
    }

    async fn leave(&mut self) -> Result<()> {
        self.state = WireState::Ended;
        frontend::terminate(self.frames.output());
        let closed = async { while self.frames.read_message().await.is_ok() {} };
        let late = |_| Error::transient("read the log: the server did not end the stream in time");
        tokio::time::timeout(FINISH_WITHIN, closed).await.map_err(late)
    }

    async fn finish(mut self, flushed: Lsn) -> Result<()> {
        let end = async {
            if self.state == WireState::Streaming {
                self.queued_status = None;
                frames::put_status(self.frames.output(), flushed, 0, false);
                frontend::copy_done(self.frames.output());
                while self.read_message().await?.0 != frames::READY {}
            }
            frontend::terminate(self.frames.output());
            self.frames.flush().await.map_err(|error| FrameError::from(error).into_error(ACTION))
        };
        let late = || Error::transient("read the log: the server did not end the stream in time");
        tokio::time::timeout(FINISH_WITHIN, end).await.unwrap_or_else(|_| Err(late()))
    }
}

fn parse_error_response(body: &[u8]) -> Error {
    match frames::parse_server_error(body) {
        Ok(error) => replication_error(ACTION, error),
        Err(error) => error,
    }
}

fn unexpected_tag_error(tag: u8) -> Error {
    Error::corrupt(format!(
        "read the log: the server sent an unexpected message with tag {tag:#04x}"
    ))
}

/// Parses the values of a row as text.
pub(crate) fn parse_row(mut body: &[u8]) -> Result<Vec<Option<String>>> {
    let cut = || Error::corrupt("read the log: a row is cut short");
    let mut values = Vec::new();
    let (count, rest) = body.split_first_chunk().ok_or_else(cut)?;
    body = rest;
    for _ in 0..u16::from_be_bytes(*count) {
        let (length, rest) = body.split_first_chunk().ok_or_else(cut)?;
        body = rest;
        values.push(match i32::from_be_bytes(*length) {
            -1 => None,
            length => {
                let length = usize::try_from(length).map_err(|_| cut())?;
                let (value, rest) = body.split_at_checked(length).ok_or_else(cut)?;
                body = rest;
                let text = String::from_utf8(value.to_vec());
                Some(text.map_err(|_| {
                    Error::corrupt("read the log: a value from the server is not valid UTF-8")
                })?)
            }
        });
    }
    Ok(values)
}

/// Returns a value of the only row.
fn read_cell(rows: &[Vec<Option<String>>], number: usize) -> Result<&str> {
    let value = rows.first().and_then(|row| row.get(number)).and_then(Option::as_deref);
    value.ok_or_else(|| Error::corrupt("read the log: a value is missing in the server's answer"))
}

#[cfg(test)]
mod by_hand;
#[cfg(test)]
mod tests;
