//! A third connection that watches how far the slot was acknowledged.
//!
//! Invariant: the slot is read first and the checkpoints after it: they only grow, so a slot that
//! was seen beyond them really was. While a fault is at the slot nothing is judged; a slot that was
//! just made, or moved by hand, may be ahead of the checkpoints, and may not move until it no
//! longer is.
//!
//! ```text
//! checkpoint of each consumer ≥ place of the slot     place of the slot ≤ what the server has sent
//! ```
//!
//! A checkpoint has everything behind it whose commit record begins below its place, so the slot is
//! then strictly below the end of the first commit with an event that is not confirmed.

use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use postrider_servers::postgres::Server;
use postrider_store_postgres::tokio_postgres::types::{ToSql, Type};
use postrider_store_postgres::tokio_postgres::{Client, NoTls, Row, connect};
use tokio::runtime::Runtime;

use super::address::{SLOT, direct_url};

/// How often is looked.
const LOOK_EVERY: Duration = Duration::from_millis(4);
/// Longest wait for an answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// With fewer looks, nothing was watched.
const MIN_LOOKS: u64 = 50;
/// So many are reported in full.
const MAX_FINDINGS: usize = 3;

const LOOK: &str = "SELECT (s.confirmed_flush_lsn - '0/0')::bigint, s.active_pid
    FROM pg_replication_slots AS s
    WHERE s.slot_name = 'postrider_outbox' AND s.wal_status IS DISTINCT FROM 'lost'";
const SENT: &str = "SELECT (sent_lsn - '0/0')::bigint FROM pg_stat_replication WHERE pid = $1";
const CHECKPOINTS: &str = "SELECT position FROM postrider.checkpoint
    WHERE partition = 'wal' AND position IS NOT NULL";

/// Distinguishes slots of the same name by the folder in which the server keeps them.
type SlotIdentity = (u64, Option<SystemTime>);

/// One sample of an existing slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SlotSample {
    identity: SlotIdentity,
    /// Up to where it was acknowledged.
    confirmed: u64,
    /// Who reads it.
    reader: Option<i32>,
    /// Up to where that one was sent the log, where it is known.
    sent: Option<u64>,
    /// Up to where the checkpoints allow it.
    bound: u64,
}

/// Checks the samples and collects findings.
#[derive(Default)]
struct SlotChecker {
    /// Counts changes of what is watched.
    changes: u64,
    /// Faults that are at the slot.
    faults: u32,
    last: Option<SlotSample>,
    /// Whether the slot may be ahead, and from where on.
    excused: bool,
    from: Option<u64>,
    looks: u64,
    wrong: u64,
    findings: Vec<String>,
}

impl SlotChecker {
    /// Judges a look; `None` for a slot that is missing, lost, or being made.
    fn check(&mut self, look: Option<SlotSample>) {
        self.looks += 1;
        let Some(look) = look.filter(|_| self.faults == 0) else { return self.allow_jump() };
        if self.last.is_none_or(|last| last.identity != look.identity) {
            self.allow_jump();
        }
        let SlotSample { confirmed, bound, reader, .. } = look;
        if confirmed <= bound {
            (self.excused, self.from) = (false, None);
        } else if self.excused && confirmed <= *self.from.get_or_insert(confirmed) {
            // Made or moved to there, and not acknowledged since.
        } else {
            let confirmed = format_lsn(confirmed);
            let bound = format_lsn(bound);
            self.add_finding(format!(
                "the slot stands at {confirmed}, the lowest checkpoint at {bound}"
            ));
        }
        let before = self.last.filter(|last| last.reader == reader && reader.is_some());
        let moved = before.is_some_and(|before| before.confirmed < confirmed);
        if let Some(sent) = look.sent.filter(|sent| moved && *sent < confirmed) {
            let confirmed = format_lsn(confirmed);
            let sent = format_lsn(sent);
            self.add_finding(format!(
                "the slot stands at {confirmed}, the server has sent up to {sent}"
            ));
        }
        self.last = Some(look);
    }

    /// From now on it may be ahead.
    fn allow_jump(&mut self) {
        (self.excused, self.from, self.last) = (true, None, None);
    }

    fn add_finding(&mut self, text: String) {
        self.wrong += 1;
        if self.findings.len() < MAX_FINDINGS {
            self.findings.push(text);
        }
    }
}

fn format_lsn(place: u64) -> String {
    format!("{:X}/{:X}", place >> 32, place & 0xFFFF_FFFF)
}

struct Shared {
    checker: Mutex<SlotChecker>,
    server: Mutex<Arc<Server>>,
    /// As many consumers have a checkpoint once all have begun.
    consumers: usize,
    stopping: AtomicBool,
}

impl Shared {
    fn lock_checker(&self) -> MutexGuard<'_, SlotChecker> {
        self.checker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_server(&self) -> MutexGuard<'_, Arc<Server>> {
        self.server.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Monitors a server's slot until it is dropped.
pub struct SlotMonitor {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

/// Lets a fault pause the monitor while it changes the slot.
#[derive(Clone)]
pub struct MonitorHandle {
    shared: Arc<Shared>,
}

/// Pauses the checks until it is dropped.
pub struct PauseGuard {
    shared: Arc<Shared>,
}

impl MonitorHandle {
    /// Nothing is judged until the value is dropped; the slot may be ahead then.
    #[must_use]
    pub fn pause(&self) -> PauseGuard {
        let mut checker = self.shared.lock_checker();
        checker.changes += 1;
        checker.faults += 1;
        PauseGuard { shared: Arc::clone(&self.shared) }
    }
}

impl Drop for PauseGuard {
    fn drop(&mut self) {
        let mut checker = self.shared.lock_checker();
        checker.changes += 1;
        checker.faults -= 1;
        checker.allow_jump();
    }
}

impl SlotMonitor {
    /// Begins to watch.
    ///
    /// # Errors
    /// When there is no runtime.
    pub fn start(server: Arc<Server>, consumers: usize) -> Result<Self> {
        let shared = Arc::new(Shared {
            checker: Mutex::default(),
            server: Mutex::new(server),
            consumers,
            stopping: AtomicBool::new(false),
        });
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("start the runtime")?;
        let own = Arc::clone(&shared);
        let thread = std::thread::spawn(move || monitor(&own, &runtime));
        Ok(Self { shared, thread: Some(thread) })
    }

    /// For those who do something to the slot.
    pub fn handle(&self) -> MonitorHandle {
        MonitorHandle { shared: Arc::clone(&self.shared) }
    }

    /// Another server stands in the place of the one that was watched.
    pub fn switch_server(&self, server: Arc<Server>) {
        *self.shared.lock_server() = server;
        let mut checker = self.shared.lock_checker();
        checker.changes += 1;
        checker.allow_jump();
    }

    /// What must not be and was seen.
    pub fn findings(&self) -> Vec<String> {
        let checker = self.shared.lock_checker();
        let mut findings = checker.findings.clone();
        if checker.wrong > MAX_FINDINGS as u64 {
            findings
                .push(format!("{} looks at the slot found it where it must not be", checker.wrong));
        }
        if checker.looks < MIN_LOOKS {
            findings.push(format!("only {} looks at the slot", checker.looks));
        }
        findings
    }
}

impl Drop for SlotMonitor {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn monitor(shared: &Shared, runtime: &Runtime) {
    let mut session: Option<(u64, Client)> = None;
    while !shared.stopping.load(Ordering::SeqCst) {
        let server = Arc::clone(&shared.lock_server());
        let changes = shared.lock_checker().changes;
        let open = session.take().filter(|(then, client)| *then == changes && !client.is_closed());
        let client = match open {
            Some((_, client)) => Ok(client),
            None => runtime.block_on(open_session(&server)),
        };
        // While the server is away there is nothing to see.
        if let Ok(client) = client
            && let Ok(look) =
                runtime.block_on(run_with_timeout(sample_slot(&client, &server, shared.consumers)))
        {
            let mut checker = shared.lock_checker();
            if checker.changes == changes {
                checker.check(look);
                session = Some((changes, client));
            }
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

async fn open_session(server: &Server) -> Result<Client> {
    let (client, connection) = connect(&direct_url(server), NoTls).await.context("connect")?;
    #[expect(clippy::disallowed_methods, reason = "it ends with its client")]
    tokio::spawn(connection);
    Ok(client)
}

async fn run_with_timeout<T>(attempt: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(ANSWER_WITHIN, attempt).await.context("wait for the server")?
}

fn read_slot_identity(server: &Server) -> Option<SlotIdentity> {
    let folder = server.data().join("pg_replslot").join(SLOT);
    let metadata = std::fs::metadata(folder).ok()?;
    Some((metadata.ino(), metadata.created().ok()))
}

/// What is there; nothing for a slot that is not, or was made again at this very moment.
async fn sample_slot(
    client: &Client,
    server: &Server,
    consumers: usize,
) -> Result<Option<SlotSample>> {
    let none: [(&(dyn ToSql + Sync), Type); 0] = [];
    let before = read_slot_identity(server);
    let rows = client.query_typed(LOOK, &none).await?;
    let slot = rows.first().and_then(|row| Some((row.get::<_, Option<i64>>(0)?, row.get(1))));
    let reader: Option<i32> = slot.and_then(|(_, reader)| reader);
    let sent = match reader {
        Some(pid) => client.query_typed(SENT, &[(&pid, Type::INT4)]).await?,
        None => Vec::new(),
    };
    let sent = sent.first().and_then(|row| row.get::<_, Option<i64>>(0));
    let checkpoints = client.query_typed(CHECKPOINTS, &none).await?;
    let bounds = checkpoints.iter().map(|row: &Row| decode_ack_limit(row.get(0)));
    let lowest = bounds.collect::<Result<Vec<u64>>>()?.into_iter().min();
    let lowest = lowest.filter(|_| checkpoints.len() == consumers);
    let (Some((confirmed, _)), Some(own)) = (slot, before) else { return Ok(None) };
    Ok((read_slot_identity(server) == before).then_some(SlotSample {
        identity: own,
        confirmed: confirmed.unsigned_abs(),
        reader,
        sent: sent.map(i64::unsigned_abs),
        bound: lowest.unwrap_or(0),
    }))
}

/// How far a checkpoint lets the slot be acknowledged: the place in it, or the one where the stream
/// goes on if that is the place just below, at which a catch-up stands.
fn decode_ack_limit(position: &[u8]) -> Result<u64> {
    ensure!(position.len() == 22, "a place in the log has {} bytes", position.len());
    let lsn = position[11..18].iter().fold(0u64, |lsn, byte| lsn << 8 | u64::from(*byte));
    Ok(if lsn % 8 == 7 { lsn + 1 } else { lsn })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(confirmed: u64, bound: u64) -> SlotSample {
        let identity = (1, None);
        SlotSample { identity, confirmed, reader: Some(7), sent: Some(1_000), bound }
    }

    fn count_violations(looks: &[Option<SlotSample>]) -> u64 {
        let mut checker = SlotChecker::default();
        looks.iter().for_each(|look| checker.check(*look));
        checker.wrong
    }

    #[test]
    fn a_slot_beyond_a_checkpoint_is_found() {
        assert_eq!(
            count_violations(&[Some(sample(8, 8)), Some(sample(16, 24)), Some(sample(24, 24))]),
            0
        );
        assert_eq!(count_violations(&[Some(sample(8, 8)), Some(sample(16, 8))]), 1);
    }

    #[test]
    fn a_new_slot_may_be_ahead_until_the_checkpoints_have_reached_it_and_stays_there() {
        assert_eq!(
            count_violations(&[Some(sample(16, 8)), Some(sample(16, 8)), Some(sample(16, 16))]),
            0
        );
        assert_eq!(count_violations(&[Some(sample(16, 8)), Some(sample(24, 8))]), 1);
        assert_eq!(
            count_violations(&[Some(sample(16, 8)), Some(sample(16, 16)), Some(sample(24, 16))]),
            1
        );
        let other = SlotSample { identity: (2, None), ..sample(32, 16) };
        assert_eq!(count_violations(&[Some(sample(16, 16)), Some(other), Some(other)]), 0);
        assert_eq!(count_violations(&[Some(sample(16, 16)), None, Some(sample(32, 16))]), 0);
    }

    #[test]
    fn what_the_server_has_not_sent_is_not_acknowledged() {
        let beyond = SlotSample { sent: Some(12), ..sample(16, 64) };
        assert_eq!(count_violations(&[Some(sample(8, 8)), Some(beyond)]), 1);
        // A reader that has just begun was sent only its start position, and nothing else.
        let fresh = SlotSample { reader: Some(8), ..beyond };
        assert_eq!(count_violations(&[Some(sample(8, 8)), Some(fresh), Some(fresh)]), 0);
    }

    #[test]
    fn nothing_is_judged_while_a_fault_is_at_the_slot_and_it_may_be_ahead_after_it() {
        let mut checker = SlotChecker::default();
        checker.check(Some(sample(8, 8)));
        checker.faults = 1;
        checker.check(Some(sample(64, 8)));
        checker.faults = 0;
        checker.check(Some(sample(64, 8)));
        assert_eq!(checker.wrong, 0);
        checker.check(Some(sample(72, 8)));
        assert_eq!(checker.wrong, 1);
    }

    #[test]
    fn a_catch_up_stands_just_below_its_end() {
        let position = |lsn: u64| {
            let mut bytes = [0; 22];
            bytes[11..18].copy_from_slice(&lsn.to_be_bytes()[1..]);
            bytes
        };
        assert_eq!(decode_ack_limit(&position(0x0100_0000)).expect("a place"), 0x0100_0000);
        assert_eq!(decode_ack_limit(&position(0x0100_0007)).expect("a place"), 0x0100_0008);
        assert!(decode_ack_limit(&[0; 16]).is_err());
    }
}
