//! What is pending in the log: counted by SQL, compared with what was confirmed.

use std::collections::BTreeSet;
use std::time::Duration;

use postrider_core::*;
use postrider_servers::postgres::Version;
use postrider_source_postgres_wal::{PostgresWal, WalConfig};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio_postgres::Client;

use crate::support::{self, *};
use crate::wal_support::*;

on_both_versions! {
    #[ignore = "slow"]
    what_is_pending_in_the_log_is_what_was_not_confirmed
    #[ignore = "slow"]
    late_rows_are_pending
    #[ignore = "slow"]
    counting_at_the_head_of_the_log_reads_no_old_rows
}

struct Fixture {
    cluster: Cluster,
    own: Client,
    sink: Option<TestConsumer>,
    open: Vec<Client>,
    /// Events that were handed out and not confirmed, with their positions.
    handed: Vec<(Position, String)>,
    confirmed: BTreeSet<String>,
    appended: u32,
}

impl Fixture {
    async fn append(&mut self, which: Option<usize>) {
        self.appended += 1;
        let writer = which.map_or(&self.own, |which| &self.open[which]);
        let sql =
            "SELECT postrider.append(pg_backend_pid()::text, 'orders', 'OrderPlaced', $1::bytea)";
        let payload = self.appended.to_string().into_bytes();
        writer.execute(sql, &[&payload]).await.expect("appended");
    }

    /// What comes soon; while writers are open nothing may.
    async fn read(&mut self, soon: Duration) {
        if self.sink.is_none() {
            self.sink = Some(self.cluster.start_consumer("sink").await);
        }
        let sink = self.sink.as_mut().expect("there");
        let limit = BatchLimit { records: 3, bytes: 1 << 20 };
        let Ok(outcome) = tokio::time::timeout(soon, sink.reader.next(limit)).await else {
            return;
        };
        match outcome {
            Ok(ReadOutcome::Batch(batch)) => {
                for entry in &batch.entries {
                    let payload = payloads(&[record(entry).clone()]).remove(0);
                    assert!(!self.confirmed.contains(&payload), "{payload} comes again");
                    self.handed.push((entry.position().clone(), payload));
                }
                if batch.entries.is_empty() && self.handed.is_empty() {
                    sink.confirm(&batch.position, 0).await;
                }
            }
            Ok(ReadOutcome::Ended(_)) => panic!("the log never ends"),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Transient, "{error}"),
        }
    }

    async fn confirm(&mut self, which: usize) {
        if let (Some(sink), false) = (&mut self.sink, self.handed.is_empty()) {
            let count = which % self.handed.len() + 1;
            sink.confirm(&self.handed[count - 1].0, count).await;
            self.confirmed.extend(self.handed.drain(..count).map(|(_, payload)| payload));
        }
    }

    fn crash(&mut self) {
        self.sink = None;
        self.handed.clear();
    }

    async fn lose_slot(&mut self) {
        self.crash();
        let sql = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
            WHERE slot_name = 'postrider_outbox'";
        drop_when_free(&self.own, sql).await;
    }

    async fn compare(&self, step: usize) {
        let wal = self.cluster.open_wal(WalConfig::new()).await;
        let standings = wal.progress().await.expect("readable");
        let feed = Checkpoints::progress(&self.cluster.store).await.expect("readable");
        assert_eq!(feed, [], "no consumer of the feed");
        let Some(standing) = standings.first() else {
            assert!(self.confirmed.is_empty(), "step {step}");
            return;
        };
        let sql = "SELECT convert_from(payload, 'UTF8'),
                floor(extract(epoch FROM created_at) * 1000)::bigint FROM postrider.outbox";
        let rows = self.own.query(sql, &[]).await.expect("readable");
        let left = rows.iter().filter(|row| !self.confirmed.contains(row.get::<_, &str>(0)));
        let left: Vec<i64> = left.map(|row| row.get(1)).collect();
        assert_eq!(standing.pending, left.len() as u64, "step {step}: {standing:?}");
        assert_eq!(standing.checkpoint.published, self.confirmed.len() as u64, "step {step}");
        let oldest = standing.oldest_pending_at.map(|at| at.as_millis());
        let expected = left.iter().min().map(|at| at.unsigned_abs());
        // Rounded on one side, cut off on the other.
        let differ = oldest.zip(expected).map_or(0, |(one, other)| one.abs_diff(other));
        assert!(oldest.is_some() == expected.is_some() && differ <= 1, "step {step}");
    }
}

/// Transactions that stay open, roll back and end late; checkpoints within and between them;
/// crashes, and a slot that is dropped.
async fn what_is_pending_in_the_log_is_what_was_not_confirmed(version: Version) {
    let cluster = Cluster::new(version).await;
    let own = cluster.connect().await;
    let open = Vec::new();
    let handed = Vec::new();
    let confirmed = BTreeSet::new();
    let mut fixture = Fixture { cluster, own, sink: None, open, handed, confirmed, appended: 0 };
    fixture.read(PATIENCE).await;
    let mut rng = StdRng::seed_from_u64(11);
    for step in 0..60 {
        match rng.random_range(0..20) {
            0 | 1 if fixture.open.len() < 3 => {
                let writer = fixture.cluster.connect().await;
                writer.batch_execute("BEGIN").await.expect("begun");
                fixture.open.push(writer);
            }
            0..=4 if !fixture.open.is_empty() => {
                let which = rng.random_range(0..fixture.open.len());
                fixture.append(Some(which)).await;
            }
            5 | 6 if !fixture.open.is_empty() => {
                let writer = fixture.open.swap_remove(rng.random_range(0..fixture.open.len()));
                let end = if rng.random_range(0..4) == 0 { "ROLLBACK" } else { "COMMIT" };
                writer.batch_execute(end).await.expect("ended");
            }
            7..=9 => fixture.append(None).await,
            10 => fixture.crash(),
            11 => fixture.lose_slot().await,
            12..=15 => fixture.read(Duration::from_millis(150)).await,
            _ => fixture.confirm(rng.random_range(0..8)).await,
        }
        fixture.compare(step).await;
    }
    for writer in fixture.open.drain(..) {
        writer.batch_execute("COMMIT").await.expect("committed");
    }
    let sql = "SELECT count(*) FROM postrider.outbox";
    let all = usize::try_from(query_value::<i64>(&fixture.own, sql).await).expect("a count");
    let deadline = tokio::time::Instant::now() + PATIENCE;
    while fixture.confirmed.len() < all {
        assert!(tokio::time::Instant::now() < deadline, "{} of {all}", fixture.confirmed.len());
        fixture.read(Duration::from_millis(500)).await;
        fixture.confirm(usize::MAX - 1).await;
    }
    fixture.compare(usize::MAX).await;
    let consumer = consumer("sink");
    fixture.crash();
    let sql = "UPDATE postrider.lease SET released = true";
    fixture.own.batch_execute(sql).await.expect("released");
    assert!(fixture.cluster.store.remove_consumer(&consumer, None).await.expect("removed"));
    let kept = "SELECT (SELECT count(*) FROM postrider.wal_base)
        + (SELECT count(*) FROM postrider.wal_after)
        + (SELECT count(*) FROM postrider.wal_recovery)
        + (SELECT count(*) FROM postrider.wal_seal)";
    assert_eq!(query_value::<i64>(&fixture.own, kept).await, 0, "nothing is kept of it");
}

/// What is pending for a consumer with such a base, written as a checkpoint writes it.
async fn count_pending(session: &Client, wal: &PostgresWal, snapshot: &str, numbers: &str) -> u64 {
    let sql = format!(
        "INSERT INTO postrider.checkpoint (outbox, consumer, partition, position)
         VALUES ('outbox', 'sink', 'wal', decode(repeat('01', 22), 'hex')) ON CONFLICT DO NOTHING;
         DELETE FROM postrider.wal_base;
         INSERT INTO postrider.wal_base (outbox, consumer, snapshot, lsn, timeline, publication,
            seq, floor, system)
         SELECT 'outbox', 'sink', '{snapshot}', '0/1', 1, 'p', {numbers}
         FROM pg_control_system() AS s"
    );
    session.batch_execute(&sql).await.expect("written");
    wal.progress().await.expect("readable")[0].pending
}

/// A transaction draws a number, a base is taken, and only then it commits: listed as open in the
/// base, or beyond its end. A dump's rows are neither, once a tick has settled them.
async fn late_rows_are_pending(version: Version) {
    let fixture = support::Fixture::new(version, 1).await;
    let store = open_store(&fixture.database.url()).await;
    let wal = PostgresWal::new(store, WalConfig::new().slot(SLOT)).expect("options");
    let session = fixture.connect().await;
    let late = fixture.connect().await;
    let append = "SELECT postrider.append('k' || pg_backend_pid(), 'orders', 'T', '1'::bytea)";
    late.batch_execute("BEGIN").await.expect("begun");
    late.batch_execute(append).await.expect("appended");
    let id: String = query_value(&late, "SELECT pg_current_xact_id()::text").await;
    session.batch_execute(append).await.expect("appended");
    late.batch_execute("COMMIT").await.expect("committed");
    let end: String =
        query_value(&session, "SELECT pg_snapshot_xmax(pg_current_snapshot())::text").await;
    let listed = format!("{id}:{end}:{id}");
    let beyond = format!("{id}:{id}:");
    assert_eq!(count_pending(&session, &wal, &listed, "2, 0, s.system_identifier").await, 1);
    assert_eq!(count_pending(&session, &wal, &beyond, "1, 0, s.system_identifier").await, 2);
    assert_eq!(count_pending(&session, &wal, &beyond, "2, 0, s.system_identifier").await, 2);
    assert_eq!(count_pending(&session, &wal, &beyond, "2, 1, s.system_identifier").await, 1);
    assert_eq!(count_pending(&session, &wal, &listed, "2, 1, s.system_identifier").await, 0);
    // Of another cluster: what was numbered before, and seen.
    assert_eq!(count_pending(&session, &wal, &listed, "1, 0, 1").await, 2);
    assert_eq!(count_pending(&session, &wal, &listed, "2, 0, 1").await, 1);
}

/// As `counting_at_the_head_reads_no_old_rows`: the count is made every few seconds.
async fn counting_at_the_head_of_the_log_reads_no_old_rows(version: Version) {
    let fixture = support::Fixture::new(version, 1).await;
    let store = open_store(&fixture.database.url()).await;
    let wal = PostgresWal::new(store, WalConfig::new().slot(SLOT)).expect("options");
    let session = fixture.connect().await;
    session.batch_execute(FILL).await.expect("filled");
    let open = open_two(&fixture).await;
    let append = "SELECT postrider.append('k', 'orders', 'T', '1'::bytea)";
    let snapshot: String = query_value(&session, "SELECT pg_current_snapshot()::text").await;
    session.batch_execute(append).await.expect("appended");
    let numbers = "pg_sequence_last_value('postrider.outbox_seq') - 1, 0, s.system_identifier";
    for statistics in [false, true] {
        if statistics {
            session.batch_execute("ANALYZE postrider.outbox").await.expect("analysed");
        }
        let counts = async {
            for _ in 0..20 {
                assert_eq!(count_pending(&session, &wal, &snapshot, numbers).await, 1);
            }
        };
        let read = count_rows_read(&session, counts).await;
        assert!(read < 2_000, "{read} rows read, with statistics: {statistics}");
    }
    drop(open);
}
