//! Notices commits that may need a tick, with a statement that reads no table.
//!
//! A transaction draws an event's number before it commits, so the sequence alone shows an event
//! too early. The server's snapshot changes whenever a transaction ends, but also for unrelated
//! ones. So a probe reads both.
//!
//! Waiting inside the server, in a loop with `pg_sleep`, would hold a snapshot, a lock on the
//! sequence and one of a pooler's connections all the time.
//!
//! Invariant: a probe only decides when to ask for a tick. What it misses, the next poll finds.

use std::time::Duration;

use postrider_core::Result;
use postrider_core::store::ProbePace;
use postrider_postgres_session::{Param, ReadCell, only_row};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_postgres::types::Type;

use crate::PostgresStore;

/// Finds the outbox's sequence, and whether this role may read it. An adopted table's sequence
/// belongs to the application, so a relay may lack that right. A cast to `regclass` would fail
/// without a right on the sequence's schema. Reads only the catalogue, so it blocks no writer.
const FIND_SEQUENCE: &str = "SELECT c.oid, has_sequence_privilege(c.oid, 'SELECT, USAGE')
    FROM parse_ident({sequence}) AS p (parts)
    JOIN pg_namespace AS n ON n.nspname = p.parts[1]
    JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = p.parts[2]";

/// Reads the last number that was drawn, and the snapshot. It locks the sequence in the mode that
/// writers share, so it blocks none of them.
const PROBE: &str = "SELECT pg_catalog.pg_sequence_last_value($1), \
    pg_catalog.pg_current_snapshot()::pg_catalog.text";

/// How long probes stop after a failure, so that a lasting one does not flood the server's log.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// What the probes have seen since a tick that found nothing new.
struct Baseline {
    /// The sequence's last number at the first probe.
    drawn: Option<i64>,
    /// The transactions that were open at the first probe, and still are. Only these can commit
    /// events with numbers up to `drawn`.
    open: Vec<String>,
    /// The snapshot of the latest probe.
    snapshot: String,
}

/// Lists the open transactions of a snapshot, whose text is `xmin:xmax:id,id`.
fn list_open(snapshot: &str) -> impl Iterator<Item = &str> {
    snapshot.rsplit(':').next().unwrap_or_default().split_terminator(',')
}

#[derive(Default)]
pub(crate) struct CommitProbe {
    interval: Duration,
    sequence: Option<u32>,
    failed_at: Option<Instant>,
    baseline: Option<Baseline>,
    /// The newest tick, and when a reader first waited beyond it.
    newest: Option<(i64, Instant)>,
}

impl CommitProbe {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, ..Self::default() }
    }

    /// Forgets what earlier probes have seen. Call it after a new tick: a snapshot lists a writer
    /// only once a later transaction, such as that tick, has ended.
    pub(crate) fn restart(&mut self) {
        self.baseline = None;
    }

    /// Notes the newest tick, whose age paces the probes.
    pub(crate) fn record_newest(&mut self, stamp: i64) {
        if self.newest.is_none_or(|(known, _)| known != stamp) {
            self.newest = Some((stamp, Instant::now()));
        }
    }

    pub(crate) fn measure_silence(&self) -> Duration {
        self.newest.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// Returns false for a while after a probe has failed or lacked the right to run.
    pub(crate) fn is_usable(&self) -> bool {
        self.failed_at.is_none_or(|at| at.elapsed() >= RETRY_AFTER)
    }

    /// Waits until an event may have been committed, or for `longest`. The caller must then ask for
    /// a tick, which also reports any error of the database.
    pub(crate) async fn wait_for_commit(&mut self, longest: Duration, store: &PostgresStore) {
        let until = Instant::now() + longest;
        let mut pace = ProbePace::start(self.interval);
        let mut pause = pace.choose_pause(self.measure_silence(), Duration::ZERO);
        while self.is_usable() && Instant::now() + pause < until {
            sleep(pause).await;
            let began = Instant::now();
            let Ok(Some((drawn, snapshot))) = self.read(store).await else {
                // A restore may have replaced the sequence, so it is looked up again.
                self.sequence = None;
                self.failed_at = Some(Instant::now());
                self.restart();
                return;
            };
            if self.record(drawn, snapshot) {
                return;
            }
            pause = pace.choose_pause(self.measure_silence(), began.elapsed());
        }
        sleep_until(until).await;
    }

    /// Runs one probe. Returns `None` if this role may not read the sequence.
    async fn read(&mut self, store: &PostgresStore) -> Result<Option<(Option<i64>, String)>> {
        let action = "probe for new events";
        if self.sequence.is_none() {
            let sequence = if store.inner.is_adopted {
                "(SELECT sequence FROM {schema}.adopted WHERE outbox = {outbox_text})"
            } else {
                "{outbox_seq_text}"
            };
            let sql = FIND_SEQUENCE.replace("{sequence}", sequence);
            let rows = store.query(action, &sql, &[]).await?;
            let row = only_row(&rows)?;
            self.sequence = row.cell::<bool>(1)?.then_some(row.cell::<u32>(0)?);
        }
        let Some(sequence) = self.sequence else { return Ok(None) };
        let params: [Param<'_>; 1] = [(&sequence, Type::OID)];
        let rows = store.inner.connections.query_bare(action, PROBE, &params).await?;
        let row = only_row(&rows)?;
        Ok(Some((row.cell(0)?, row.cell(1)?)))
    }

    /// Records a probe's answer, and returns whether to ask for a tick.
    fn record(&mut self, drawn: Option<i64>, snapshot: String) -> bool {
        let Some(baseline) = &mut self.baseline else {
            let open = list_open(&snapshot).map(str::to_owned).collect();
            self.baseline = Some(Baseline { drawn, open, snapshot });
            // The tick covers whatever was committed before this first probe.
            return true;
        };
        // No transaction has ended. A tick would be empty, and would delay the one that is needed.
        if baseline.snapshot == snapshot {
            return false;
        }
        if baseline.drawn != drawn {
            self.restart();
            return true;
        }
        let before = baseline.open.len();
        baseline.open.retain(|id| list_open(&snapshot).any(|open| open == id.as_str()));
        baseline.snapshot = snapshot;
        baseline.open.len() < before
    }
}

#[cfg(test)]
mod tests {
    use postrider_servers::pgbouncer::PgBouncer;
    use postrider_servers::postgres::{Options, Version, shared};
    use postrider_servers::wait::DEADLINE;

    use super::*;
    use crate::{PostgresConfig, SchemaOnOpen};

    const APPEND: &str = "SELECT postrider.append('k', 't', 'T', '{}')";

    /// Returns for each answer whether it asks for a tick.
    fn record_all<const N: usize>(answers: [(i64, &str); N]) -> [bool; N] {
        let mut probe = CommitProbe::default();
        answers.map(|(drawn, snapshot)| probe.record(Some(drawn), snapshot.to_owned()))
    }

    #[test]
    fn a_new_number_asks_for_a_tick_once_a_transaction_has_ended() {
        let asked = record_all([(1, "7:7:"), (1, "7:7:"), (2, "7:7:"), (2, "8:8:")]);
        assert_eq!(asked, [true, false, false, true]);
    }

    #[test]
    fn a_transaction_that_was_open_at_the_tick_asks_for_another_when_it_ends() {
        let asked = record_all([(1, "5:9:5,7"), (1, "5:10:5,7"), (1, "5:10:5"), (1, "10:10:")]);
        assert_eq!(asked, [true, false, true, true]);
    }

    #[test]
    fn unrelated_transactions_ask_for_no_tick() {
        let asked = record_all([(1, "5:9:5"), (1, "5:12:5,10"), (1, "5:14:5,12"), (1, "5:15:5")]);
        assert_eq!(asked, [true, false, false, false]);
    }

    /// The server is the test's own, so that no other test's transaction ends the wait.
    #[tokio::test(flavor = "multi_thread")]
    async fn prepared_and_plain_commits_end_the_wait_through_a_pooler() {
        let server = Options::new(Version::V15).launch().unwrap();
        let database = server.create_database().unwrap();
        let pooler = PgBouncer::start(&database.url(), &[]).unwrap();
        let config = PostgresConfig::new(pooler.url(database.name()));
        let store = PostgresStore::open(config).await.unwrap();
        database.psql(&format!("BEGIN; {APPEND}; PREPARE TRANSACTION 'late'")).unwrap();
        store.refresh_head().await.unwrap();
        let mut probe = CommitProbe::new(Duration::from_millis(1));
        // The first wait only sets the baseline.
        for sql in ["SELECT", "COMMIT PREPARED 'late'", APPEND] {
            database.psql(sql).unwrap();
            let wait = probe.wait_for_commit(2 * DEADLINE, &store);
            tokio::time::timeout(DEADLINE, wait).await.expect(sql);
            assert!(probe.is_usable(), "{sql}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_probes_its_outbox_and_an_adopted_table_only_with_the_right_to() {
        let database = shared(Version::V15).unwrap();
        let role = format!("{}_relay", database.name());
        PostgresStore::open(PostgresConfig::new(database.url())).await.unwrap();
        let adopt = format!(
            "CREATE SCHEMA shop;
            CREATE TABLE shop.t (id bigserial, key text, topic text, type text, payload text);
            SELECT postrider.adopt_table('shop.t', add_columns => false);
            CREATE ROLE {role} LOGIN; SELECT postrider.grant_relay('{role}')"
        );
        database.psql(&adopt).unwrap();
        let can_probe = async |outbox: &str| {
            let config = PostgresConfig::new(database.url_as(&role, None)).outbox(outbox);
            let store = PostgresStore::open(config.on_open(SchemaOnOpen::Require)).await.unwrap();
            CommitProbe::default().read(&store).await.unwrap().is_some()
        };
        assert!(can_probe("outbox").await);
        assert!(!can_probe("t").await);
        database.psql(&format!("GRANT SELECT ON SEQUENCE shop.t_id_seq TO {role}")).unwrap();
        assert!(can_probe("t").await);
        database.psql(&format!("DROP OWNED BY {role}; DROP ROLE {role}")).unwrap();
    }
}
