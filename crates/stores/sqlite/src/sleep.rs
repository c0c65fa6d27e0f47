//! Watches the database files of a fleet's idle members for writes, and checks whether a member has
//! events to deliver or prune.
//!
//! Invariant: the watch opens no file, because closing it would drop SQLite's locks.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use postrider_adapter::{ActivityMark, FoundWork, ServerWatch, WorkFinder};
use postrider_core::store::to_duration;
use postrider_core::{ConsumerName, Result, RetentionPolicy, Wanted};
use rusqlite::{Connection, Transaction};

use crate::clock::{read_wall_ms, to_ms};
use crate::config::SqliteConfig;
use crate::connections::{connect_to_read, run_blocking};
use crate::error::map_error;
use crate::partitions::{self, Partition};
use crate::statements::prepare;
use crate::{later, migrate, positions, replacement, retention};

const ACTION: &str = "check for work";

/// A member is checked for work again when its file's last write reaches each of these ages. A
/// single check could miss a commit: readers see it only after its write is synced, and two writes
/// can get the same file time.
const RECHECK_AT_MS: [i64; 3] = [200, 2_500, 10_000];

struct FileTimes;

fn read_mark(path: &str, now_ms: i64) -> Option<ActivityMark> {
    // An empty `-wal` file is ignored, because a reader creates one without writing anything.
    let log = std::fs::metadata(format!("{path}-wal")).ok().filter(|log| log.len() > 0);
    let mut hasher = DefaultHasher::new();
    for file in [std::fs::metadata(path).ok()?].into_iter().chain(log) {
        let written = file.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
        let age_ms = now_ms.saturating_sub(to_ms(written));
        (file.len(), written, RECHECK_AT_MS.map(|at| age_ms >= at)).hash(&mut hasher);
    }
    Some(hasher.finish())
}

#[async_trait]
impl ServerWatch for FileTimes {
    async fn read_marks(&mut self, databases: &[&str]) -> Result<Vec<Option<ActivityMark>>> {
        let paths: Vec<_> = databases.iter().copied().map(str::to_owned).collect();
        run_blocking(move || Ok(paths.iter().map(|path| read_mark(path, read_wall_ms())).collect()))
            .await
    }
}

fn has_work(tx: &Connection, sink: &ConsumerName, partition: &Partition) -> Result<bool> {
    let id = partition.id();
    let sql = "SELECT position FROM main.postrider_checkpoint
        WHERE consumer = ?1 AND partition = ?2 AND position IS NOT NULL";
    let position: Option<Vec<u8>> =
        prepare(tx, ACTION, sql)?.find_row([sink.as_str(), id.as_str()], |row| row.get(0))?;
    let position = if partition.ended.is_none() { position } else { None };
    let Some(position) = position else { return Ok(true) };
    let seq = positions::decode_stored_seq(tx, &position)?;
    let sql = "SELECT 1 FROM main.postrider_outbox WHERE partition = ?3 AND seq > ?4
        UNION ALL SELECT 1 FROM main.postrider_dead_letter d
        WHERE consumer = ?1 AND partition = ?2 AND state IN ('waiting', 'requeued')
            AND malformed IS NULL AND NOT EXISTS (SELECT 1 FROM main.postrider_dead_letter p
                WHERE p.consumer = ?1 AND p.partition = ?2 AND p.key = d.key
                    AND p.state = 'parked' AND p.number < d.number)";
    prepare(tx, ACTION, sql)?.has_row((sink.as_str(), id.as_str(), partition.number, seq))
}

fn can_prune(tx: &Transaction<'_>, keep: Duration, now_ms: i64) -> Result<bool> {
    let policy = RetentionPolicy { keep, batch: 1, dry_run: true };
    let sql =
        "SELECT 1 FROM main.postrider_document WHERE ttl > 0 AND written_ms + ttl * 1000 <= ?";
    Ok(retention::prune(tx, &policy, now_ms)?.events > 0
        || prepare(tx, ACTION, sql)?.has_row([now_ms])?)
}

/// Checks a member for work in one snapshot.
fn read_work(
    config: &SqliteConfig,
    sinks: &[ConsumerName],
    keep: Option<Duration>,
) -> Result<FoundWork> {
    let mut connection = connect_to_read(config)?;
    let tx = connection.transaction().map_err(map_error(ACTION))?;
    migrate::require(&tx)?;
    replacement::read_identity(&tx)?;
    let now_ms = read_wall_ms();
    let mut found = FoundWork {
        next_due_in: later::read_next_due_ms(&tx)?.map(|at| to_duration(at.saturating_sub(now_ms))),
        can_prune: keep.map_or(Ok(false), |keep| can_prune(&tx, keep, now_ms))?,
        ..FoundWork::default()
    };
    let mut parked = 0i64;
    for sink in sinks {
        for partition in partitions::list_for_consumer(&tx, sink)? {
            if has_work(&tx, sink, &partition)? {
                found.pending.push((sink.clone(), partition.id()));
            }
        }
        let sql = "SELECT ?2 + count(*) FROM (SELECT 1 FROM main.postrider_dead_letter
            WHERE consumer = ?1 AND state IN ('parked', 'waiting') LIMIT 10000 - ?2)";
        parked = prepare(&tx, ACTION, sql)?.read_row((sink.as_str(), parked), |row| row.get(0))?;
    }
    let sql = "SELECT (SELECT coalesce(max(number), 0) FROM main.postrider_history),
        (SELECT content FROM main.postrider_record WHERE kind = 'wanted')";
    let (history, wanted): (i64, Option<String>) =
        prepare(&tx, ACTION, sql)?.read_row([], |row| row.try_into())?;
    let wanted = wanted.as_deref().map(Wanted::parse).transpose()?.unwrap_or_default();
    Ok(FoundWork {
        parked: parked.unsigned_abs(),
        history: history.unsigned_abs(),
        wanted,
        ..found
    })
}

pub(crate) struct FileWorkFinder(pub(crate) SqliteConfig);

#[async_trait]
impl WorkFinder for FileWorkFinder {
    async fn find_work(
        &self,
        sinks: &[ConsumerName],
        keep: Option<Duration>,
    ) -> Result<Option<FoundWork>> {
        let config = self.0.clone();
        let sinks = sinks.to_vec();
        match run_blocking(move || read_work(&config, &sinks, keep)).await {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.is_retryable() => Err(error),
            Err(_) => Ok(None),
        }
    }

    async fn read_holder(&self, (group, partition): (&str, &str)) -> Result<Option<String>> {
        let config = self.0.clone();
        let lease = [group, partition].map(str::to_owned);
        run_blocking(move || {
            let connection = connect_to_read(&config)?;
            let sql = "SELECT holder FROM main.postrider_lease
                WHERE group_name = ?1 AND partition = ?2";
            prepare(&connection, ACTION, sql)?.find_row(lease, |row| row.get(0))
        })
        .await
    }

    fn watch_server(&self) -> Box<dyn ServerWatch> {
        Box::new(FileTimes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_follows_writes_and_their_age_but_not_an_empty_log() {
        let folder = tempfile::tempdir().unwrap();
        let path = &format!("{}/a.db", folder.path().display());
        let late = read_wall_ms() + 3_600_000;
        assert_eq!(read_mark(path, late), None);
        std::fs::write(path, "pages").unwrap();
        let settled = read_mark(path, late);
        assert_ne!(read_mark(path, 0), settled);
        std::fs::write(format!("{path}-wal"), "").unwrap();
        assert_eq!(read_mark(path, late * 2), settled);
        std::fs::write(format!("{path}-wal"), "frame").unwrap();
        assert_ne!(read_mark(path, late), settled);
    }
}
