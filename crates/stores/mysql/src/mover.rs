//! The mover gives committed events their positions, by moving them from the outbox to the feed.
//! Each of its transactions is called a round.
//!
//! Invariant: the events of a round come from one snapshot, and a snapshot that has a key's later
//! event also has the earlier events. A locking read has no snapshot: with `SKIP LOCKED` it can
//! skip an uncommitted event, and then find the next event of that key.
//!
//! Most of a round's time goes into copying and deleting rows: 21 and 13 µs for an event on MySQL.
//! As bare SQL, a round reached 0.6 of the rate of a loop that claims rows with `SKIP LOCKED`.
//! Larger rounds also reached 0.6, and moving by ranges 0.7. Only a round that neither copied nor
//! deleted rows was faster than the loop, at 1.5.

use std::time::Duration;

use postrider_core::store::{Cells, check_raise, count_fitting};
use postrider_core::{Error, Event, Result};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use uuid::Uuid;

use crate::connections::Session;
use crate::row::{BATCH_BYTES, EVENT, NOW, join_list, values};
use crate::state::{KEY_HASH, State, build_next, format_generations};
use crate::store::{MySqlStore, Round};
use crate::tail::{TAIL_BYTES, Tail};

/// The most events that one transaction moves from the outbox to the feed: half of the relay's page
/// size for each of eight partitions.
const ROUND_EVENTS: usize = 4_096;
/// Transactions that move events into the feed start at least this far apart, unless the last one
/// left events behind. Several events then share one commit.
const ROUND_INTERVAL: Duration = Duration::from_millis(10);
const SIZE: &str = "LENGTH(`key`) + LENGTH(topic) + LENGTH(type) + IFNULL(LENGTH(headers), 0)
    + LENGTH(payload)";
/// Joins a JSON array of row numbers and positions with the outbox, by primary key. A range or an
/// `IN` list may scan, and then wait for the row of an uncommitted append.
const ROWS_BY_NUMBER: &str = "JSON_TABLE(?, '$[*]' COLUMNS (number BIGINT PATH '$[0]',
        position CHAR(32) CHARSET ascii PATH '$[1]')) j
    STRAIGHT_JOIN postrider_outbox o FORCE INDEX (PRIMARY) ON o.number = j.number";

/// The events that were waiting in the outbox when a reader checked.
#[derive(Clone, Copy)]
pub(crate) struct Backlog {
    /// The highest row number in the outbox.
    pub(crate) newest: i64,
    /// A time just after the reader's check. A transaction that starts later sees all events that
    /// were waiting then.
    pub(crate) seen_at: Instant,
}

/// Runs `work` as a task of its own. It then continues while the caller's future is not polled, and
/// so never holds a lock or a connection idly. Dropping the returned future cancels the task.
pub(crate) async fn run_detached<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let mut task = JoinSet::new();
    task.spawn(work);
    let result = task.join_next().await.expect("the set has a task");
    result.map_err(|cause| Error::transient("read the feed").with_source(cause))?
}

impl MySqlStore {
    /// Moves one batch of events from the outbox to the feed, or waits for the move that another
    /// reader of this process is running. Returns whether all of `backlog` is now in the feed.
    pub(crate) async fn move_some(&self, backlog: Backlog) -> Result<bool> {
        self.inner.pool.mark_busy();
        let requested_at = Instant::now();
        let is_done = |round: Round| {
            round.started_at > backlog.seen_at
                && round.first_remaining.is_none_or(|number| number > backlog.newest)
        };
        let mut last = self.inner.last_round.lock().await;
        match *last {
            Some(round) if is_done(round) || round.ended_at > requested_at => {
                return Ok(is_done(round));
            }
            Some(round) if round.first_remaining.is_none() => {
                sleep_until(round.started_at + ROUND_INTERVAL).await
            }
            _ => {}
        }
        let started_at = Instant::now();
        let session = self.connect("number the new events").await?;
        let moved = run_round(self, session, format_scan).await;
        let first_remaining = moved.inspect_err(|_| *self.tail() = None)?;
        self.ring();
        Ok(is_done(*last.insert(Round { started_at, ended_at: Instant::now(), first_remaining })))
    }

    /// Moves all events that are committed now into the feed.
    pub(crate) async fn move_all(&self) -> Result<()> {
        let sql = "SELECT MAX(number) FROM postrider_outbox";
        let row = self.connect("look for new events").await?.query_one(sql, Vec::new()).await?;
        if let Some(newest) = row.number(0, "number")? {
            let backlog = Backlog { newest, seen_at: Instant::now() };
            while !self.move_some(backlog).await? {}
        }
        Ok(())
    }

    /// Ends the partitions and opens `count` new ones. Writers and relays may keep running.
    ///
    /// # Errors
    /// `Permanent` unless `count` is a larger multiple of the current number.
    pub async fn raise_partitions(&self, count: u32) -> Result<()> {
        self.move_all().await?;
        let mut session = self.connect("raise the number of partitions").await?;
        let (mut state, _) = State::lock(&mut session).await?;
        check_raise(state.count_open(), count)?;
        state.generations.push((count, state.head));
        let sql = "UPDATE postrider_state SET generations = ?";
        session.execute(sql, values![format_generations(&state.generations)]).await?;
        session.commit().await
    }
}

/// Returns the query that lists the outbox's oldest rows from one snapshot. It limits each row's
/// time to a minute from now, because all later positions would inherit a time from a wrong clock.
/// The last column tells whether the row is a draft, which a cancelled append has left behind.
fn format_scan(version: i64) -> String {
    let is_draft = if version < 2 {
        "FALSE"
    } else {
        "IFNULL(o.connection_id, 0) >> 32 > 0
            AND NOT (SELECT i.writer FROM postrider_ids i WHERE i.id = o.id) <=> o.connection_id"
    };
    format!(
        "SELECT number, LEAST(appended_ms, {NOW} + 60000), {SIZE}, {is_draft}
        FROM postrider_outbox o ORDER BY number LIMIT ?"
    )
}

/// Runs `sql` with `chosen` as a JSON array. Fails unless the statement affects one row for each
/// element.
async fn apply(session: &mut Session<'_>, sql: &str, chosen: &[String]) -> Result<()> {
    let list = format!("[{}]", join_list(chosen));
    if !chosen.is_empty() && session.execute(sql, values![list]).await? != chosen.len() as u64 {
        return Err(Error::transient("somebody else deleted rows of postrider_outbox"));
    }
    Ok(())
}

/// Moves one batch of events into the feed, in one transaction. Returns the number of the first row
/// that did not fit into the batch, if there is one.
async fn run_round(
    store: &MySqlStore,
    mut session: Session<'_>,
    format_scan: impl FnOnce(i64) -> String,
) -> Result<Option<i64>> {
    let (state, version) = State::lock(&mut session).await?;
    let rows = session.query(&format_scan(version), values![ROUND_EVENTS + 1]).await?;
    let sizes = rows.iter().take(ROUND_EVENTS).map(|row| row.read_size(2));
    let sizes = sizes.collect::<Result<Vec<_>>>()?;
    let count = count_fitting(&sizes, BATCH_BYTES, |size| *size);
    let tag = Uuid::new_v4().as_fields().0;
    let mut head = state.head;
    let mut chosen = Vec::with_capacity(count);
    let mut drafts = Vec::new();
    for row in &rows[..count] {
        let number = row.read_signed(0)?;
        if row.read_flag(3)? {
            drafts.push(format!("[{number}]"));
            continue;
        }
        head = build_next(head, row.read_time(1)?, tag);
        chosen.push(format!("[{number},\"{:032x}\"]", u128::from_be_bytes(head.to_bytes())));
    }
    let open = state.count_open();
    let copy = format!(
        "INSERT INTO postrider_feed (position, partition_number, size, appended_ms, {EVENT})
        SELECT UNHEX(j.position), {open} + {KEY_HASH} % {open}, {SIZE}, appended_ms, {EVENT}
        FROM {ROWS_BY_NUMBER}"
    );
    apply(&mut session, &copy, &chosen).await?;
    if !drafts.is_empty() {
        tracing::info!(
            event = "mysql_drafts_deleted",
            rows = drafts.len(),
            "deleted what a cancelled append had written; its caller got an error"
        );
    }
    chosen.append(&mut drafts);
    apply(&mut session, &format!("DELETE o FROM {ROWS_BY_NUMBER}"), &chosen).await?;
    let bytes: usize = sizes.iter().map(|size| size + Event::OVERHEAD_BYTES).sum();
    // The moved events are cached for readers only if this transaction began at the head that this
    // process saw last. Otherwise the next read must query the feed, to check whether a failover
    // has lost that head.
    let has_tail = bytes <= TAIL_BYTES && store.losses().head == Some(state.head);
    let tail = if has_tail { Some(Tail::read(&mut session, state).await?) } else { None };
    session.commit().await?;
    if has_tail {
        store.losses().record_head(head, None);
    }
    *store.tail() = tail;
    rows.get(count).map(|row| row.read_signed(0)).transpose()
}

#[cfg(test)]
mod tests {
    use postrider_servers::mysql::{Version, shared};

    use super::*;
    use crate::MySqlConfig;

    /// Pauses the scan after it has passed a key's uncommitted event. Commits that event and the
    /// key's next event, and lets the scan continue. Returns the order of both events in the feed.
    async fn race_slowed_scan(version: Version, locking: &str) -> String {
        let database = shared(version).unwrap();
        let store = MySqlStore::open(MySqlConfig::new(database.url())).await.unwrap();
        let append = |key, n| format!("CALL postrider_append_json('{key}', 't', 'T', '{n}')");
        let mut writer = store.connect("write").await.unwrap();
        let first = format!("DO GET_LOCK(DATABASE(), 60); BEGIN; {}", append("a", 1));
        writer.run(&first).await.unwrap();
        database.sql(&format!("BEGIN; {}; COMMIT", append("halt", 0))).unwrap();
        let halt = "WHERE IF(`key` = 'halt',
            GET_LOCK(CONCAT('halt', DATABASE()), 0) + GET_LOCK(DATABASE(), 60), TRUE) ORDER BY";
        let scan = |version| format_scan(version).replace("ORDER BY", halt) + locking;
        let write = async {
            let halted = "SELECT 1 WHERE IS_USED_LOCK(CONCAT('halt', DATABASE()))";
            while writer.run(halted).await?.is_empty() {}
            let second = append("a", 2);
            writer.run(&format!("BEGIN; {second}; COMMIT; DO RELEASE_LOCK(DATABASE())")).await
        };
        let session = store.connect("move").await.unwrap();
        tokio::try_join!(run_round(&store, session, scan), write).unwrap();
        store.move_all().await.unwrap();
        let sql = "SELECT payload + 0 FROM postrider_feed WHERE `key` = 'a' ORDER BY position";
        database.sql(sql).unwrap().split_whitespace().collect()
    }

    #[tokio::test]
    async fn a_slowed_scan_keeps_a_keys_order() {
        assert_eq!(race_slowed_scan(Version::V9, "").await, "12");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_slowed_scan_breaks_the_order_only_with_skip_locked() {
        for version in [Version::V8, Version::V9, Version::MariaDb] {
            assert_eq!(race_slowed_scan(version, "").await, "12");
            assert_eq!(race_slowed_scan(version, " FOR UPDATE SKIP LOCKED").await, "21");
        }
    }
}
