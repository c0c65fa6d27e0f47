//! Whether one of sixteen writers, at 1,000 events a second, ever waits for a lock of the relay.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use postrider_app::Outbox;
use postrider_servers::mysql::{Database, Server};
use postrider_store_mysql::mysql_async::prelude::Queryable;
use postrider_store_mysql::mysql_async::{Conn, TxOpts};

use super::tables::{connect, create_backlog};
use crate::figure::{Goal, Report, Samples};
use crate::fixtures::{EventFactory, as_f64, build_named_relay};
use crate::postgres::paced::{AppendedEvent, RATE, RunningRelay};

const WRITERS: usize = 16;
const MOMENT: Duration = Duration::from_millis(200);

/// Each waiting connection with the one that it waits for, and how often to ask. The lock of a
/// new row is shown under the waiter's own thread, so its holder counts as unknown.
const WAITS_IN_MYSQL: (&str, Duration) = (
    "SELECT r.processlist_id, IFNULL(b.processlist_id, 0) FROM performance_schema.data_lock_waits w
    JOIN performance_schema.threads r ON r.thread_id = w.requesting_thread_id
    LEFT JOIN performance_schema.threads b
        ON b.thread_id = w.blocking_thread_id AND b.thread_id <> r.thread_id",
    Duration::from_millis(2),
);
/// MariaDB refreshes these tables only when nobody has read them for 100 ms.
const WAITS_IN_MARIADB: (&str, Duration) =
    ("SELECT waiting_pid, blocking_pid FROM sys.innodb_lock_waits", Duration::from_millis(110));

/// Returns a relay that already delivers, and its writers.
async fn start(server: &Server) -> Result<(Database, RunningRelay, Vec<Conn>)> {
    let (database, store) = create_backlog(server, 0).await?;
    let relay = RunningRelay::with(|sink| build_named_relay("paced", Arc::new(store), sink))?;
    let mut writers = try_join_all((0..WRITERS).map(|_| connect(&database))).await?;
    relay.collect_latencies(&append(&mut writers, MOMENT).await?).await?;
    Ok((database, relay, writers))
}

/// Appends the events that are due within `length`, each in a transaction of its own.
async fn append(writers: &mut [Conn], length: Duration) -> Result<Vec<AppendedEvent>> {
    let factory = &EventFactory::new()?;
    let began = Instant::now();
    let writing = writers.iter_mut().zip(0_u32..).map(|(session, first)| async move {
        let mut appended = Vec::new();
        for n in (first..).step_by(WRITERS) {
            let due = began + Duration::from_secs(1) * n / RATE;
            if due >= began + length {
                break;
            }
            tokio::time::sleep_until(due.into()).await;
            let events = [factory.event(&format!("key-{}", n % 10_000))?];
            let mut tx = session.start_transaction(TxOpts::default()).await?;
            let ids = Outbox::new().append(&mut tx, &events).await?;
            tx.commit().await?;
            let at = Instant::now();
            appended.extend(ids.into_iter().map(|id| AppendedEvent { id, due, at }));
        }
        anyhow::Ok(appended)
    });
    Ok(try_join_all(writing).await?.into_iter().flatten().collect())
}

/// Samples name who waits for whom, but can miss a short wait. The server's counter misses none,
/// but includes the waits among writers and within the relay.
pub(super) async fn measure_lock_waits(report: &mut Report, server: &Server) -> Result<()> {
    let length = Duration::from_millis(report.size().pick(500, 10_000, 30_000));
    let (database, relay, mut writers) = start(server).await?;
    let ids = Vec::from_iter(writers.iter().map(Conn::id));
    let before = count_all_waits(&database)?;
    let (appended, seen) =
        tokio::try_join!(append(&mut writers, length), sample_waits(&database, &ids, length))?;
    let all = count_all_waits(&database)? - before;
    relay.collect_latencies(&appended).await?;
    relay.end().await?;

    // A zero proves nothing unless the samples show a wait that is provoked.
    let mut blocker = connect(&database).await?;
    blocker.query_drop("BEGIN; CALL postrider_append_json('key-0', 'a', 'a', '{}')").await?;
    let watch = async {
        let began = Instant::now();
        while sample_waits(&database, &ids, MOMENT).await? == 0 {
            ensure!(began.elapsed().as_secs() < 30, "the samples do not show a blocked writer");
        }
        anyhow::Ok(blocker.query_drop("ROLLBACK").await?)
    };
    tokio::try_join!(append(&mut writers, MOMENT), watch)?;

    let [seen, all] = [seen, all].map(|count| Samples(vec![as_f64(count)]));
    let goal = Some(Goal::AtMost(0.0));
    report.add_absolute("lock waits of writers for the relay, sampled", &seen, "waits", goal);
    report.add_absolute("lock waits in the whole server", &all, "waits", None);
    Ok(())
}

fn count_all_waits(database: &Database) -> Result<u64> {
    let row = database.sql("SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_waits'")?;
    Ok(row.trim_start_matches("Innodb_row_lock_waits|").parse()?)
}

/// Counts how often a writer is seen to wait for a connection that is no writer.
async fn sample_waits(database: &Database, writers: &[u32], length: Duration) -> Result<u64> {
    let is_mariadb = database.version().is_mariadb();
    let (sql, pause) = if is_mariadb { WAITS_IN_MARIADB } else { WAITS_IN_MYSQL };
    let mut session = connect(database).await?;
    let began = Instant::now();
    let mut seen = 0;
    while began.elapsed() < length {
        for (waiter, holder) in session.query::<(u32, u32), _>(sql).await? {
            seen += u64::from(writers.contains(&waiter) && !writers.contains(&holder));
        }
        tokio::time::sleep(pause).await;
    }
    Ok(seen)
}
