//! What a quiet or a blocked consumer costs the server: log, shutdowns, connections.
//!
//! `POSTRIDER_WAL_FOREIGN_MB` and `POSTRIDER_WAL_IDLE_SECONDS` set how much others write and how
//! long nobody does: 1000 and 60 for the proof, less by default.

use std::time::Duration;

use postrider_servers::postgres::{Options, Shutdown, Version};
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;

use crate::support::*;
use crate::wal_recorder::*;
use crate::wal_schedules::read_env_number;
use crate::wal_support::*;

on_both_versions! {
    #[ignore = "slow"]
    a_blocked_sink_costs_no_connection
    #[ignore = "slow"]
    what_others_write_is_not_kept
    #[ignore = "slow"]
    an_idle_pair_writes_next_to_nothing
    #[ignore = "slow"]
    an_idle_consumer_moves_its_slot_and_lists_no_transactions
    #[ignore = "slow"]
    a_server_stops_while_a_consumer_waits
}

const READER: &str = "SELECT active_pid FROM pg_replication_slots";

/// It does not ask for anything for three times the server's patience, with nothing to read and
/// with more than all buffers hold.
async fn a_blocked_sink_costs_no_connection(version: Version) {
    let cluster = Cluster::with(Options::new(version).setting("wal_sender_timeout = 2s")).await;
    let session = cluster.connect().await;
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    cluster.append(&[("k", "first")]).await;
    recorder.wait_until_streaming(&session).await;
    let pid: i32 = query_value(&session, READER).await;
    sleep(Duration::from_secs(6)).await;
    let fill = "SELECT count(postrider.append('k' || n % 7, 't', 'T',
        convert_to(n || repeat('x', 2000), 'UTF8'))) FROM generate_series(1, 20000) AS n";
    assert_eq!(query_value::<i64>(&session, fill).await, 20_000);
    sleep(Duration::from_secs(6)).await;
    recorder.verify(&session).await;
    assert_eq!(query_value::<i32>(&session, READER).await, pid, "another connection");
    assert_eq!(recorder.wal().await.counts().reconnects, 0);
    assert_eq!(recorder.wal().await.counts().catch_ups, 1, "that of the beginning");
}

const KEPT: &str = "SELECT (pg_current_wal_lsn() - restart_lsn)::bigint FROM pg_replication_slots";
const TOLERATED: i64 = 32 << 20;

async fn write_mb(session: &Client, megabytes: u64) {
    session.batch_execute("CREATE TABLE IF NOT EXISTS foreign_rows (t text)").await.expect("table");
    for _ in 0..megabytes.div_ceil(10) {
        let fill =
            "INSERT INTO foreign_rows SELECT repeat('x', 1000) FROM generate_series(1, 9500)";
        session.batch_execute(fill).await.expect("fill");
        session.batch_execute("TRUNCATE foreign_rows").await.expect("truncate");
    }
}

/// Log of another table, and of another database, with an idle outbox.
async fn what_others_write_is_not_kept(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    cluster.append(&[("k", "first")]).await;
    recorder.confirm_until("first", PATIENCE).await;
    let megabytes = read_env_number("POSTRIDER_WAL_FOREIGN_MB", 200);
    let elsewhere = Cluster::on_server(std::sync::Arc::clone(&cluster.server)).await;
    let other = elsewhere.connect().await;
    for writer in [&session, &other] {
        let before: i64 =
            query_value(&session, "SELECT (pg_current_wal_lsn() - '0/0')::bigint").await;
        let writes = write_mb(writer, megabytes);
        tokio::pin!(writes);
        loop {
            tokio::select! {
                () = &mut writes => break,
                () = recorder.consume_for(Duration::from_millis(500)) => {}
            }
        }
        let after: i64 =
            query_value(&session, "SELECT (pg_current_wal_lsn() - '0/0')::bigint").await;
        assert!(after - before > i64::try_from(megabytes << 19).expect("small"), "no log");
        session.batch_execute("CHECKPOINT").await.expect("checkpoint");
        let ended = Instant::now();
        loop {
            let kept: i64 = query_value(&session, KEPT).await;
            if kept <= TOLERATED {
                println!("{kept} bytes are kept after {:?}", ended.elapsed());
                break;
            }
            assert!(ended.elapsed() < Duration::from_secs(30), "{kept} bytes are kept");
            recorder.consume_for(Duration::from_millis(200)).await;
        }
    }
    recorder.verify(&session).await;
}

/// A major upgrade repeats the events of listed transactions. The guide says to wait 30 s for that.
async fn an_idle_consumer_moves_its_slot_and_lists_no_transactions(version: Version) {
    let (cluster, mut recorder, session) = crate::wal_slot_faults::start_streaming(version).await;
    cluster.append(&[("k", "last")]).await;
    recorder.confirm_until("last", PATIENCE).await;
    let end: String = query_value(&session, "SELECT pg_current_wal_insert_lsn()::text").await;
    let is_settled = format!(
        "SELECT confirmed_flush_lsn >= '{end}' AND NOT EXISTS (SELECT FROM postrider.wal_after)
        FROM pg_replication_slots"
    );
    let deadline = Instant::now() + 2 * PATIENCE;
    while !query_value::<bool>(&session, &is_settled).await {
        assert!(Instant::now() < deadline, "the checkpoint stays behind");
        recorder.consume_for(Duration::from_millis(500)).await;
    }
}

/// What is acknowledged must be durable first, which writes log, which has to be acknowledged.
///
/// Images of whole pages are left out: the server writes one at the first change of each page
/// after a checkpoint, its own hint bits among them, whoever is there.
async fn an_idle_pair_writes_next_to_nothing(version: Version) {
    let cluster = Cluster::with(Options::new(version).setting("autovacuum = off")).await;
    let session = cluster.connect().await;
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    cluster.append(&[("k", "first")]).await;
    recorder.confirm_until("first", PATIENCE).await;
    session.batch_execute("CREATE EXTENSION pg_walinspect; CHECKPOINT").await.expect("prepared");
    recorder.consume_for(Duration::from_secs(12)).await;
    let before: String = query_value(&session, "SELECT pg_current_wal_flush_lsn()::text").await;
    let seconds = read_env_number("POSTRIDER_WAL_IDLE_SECONDS", 25);
    recorder.consume_for(Duration::from_secs(seconds)).await;
    let stats = format!(
        "SELECT sum(record_size)::bigint, sum(fpi_size)::bigint
         FROM pg_get_wal_stats('{before}', pg_current_wal_flush_lsn())"
    );
    let row = session.query_one(&stats, &[]).await.expect("statistics of the log");
    let records: i64 = row.get(0);
    let images: i64 = row.get(1);
    println!("{records} bytes of records in {seconds} s, {images} of whole pages beside them");
    let allowed = 100_000 * i64::try_from(seconds).expect("small") / 60;
    assert!(records > 0, "an idle server writes its running transactions, at least");
    assert!(records <= allowed, "{records} bytes in {seconds} s");
}

/// An idle reader must not hold up the server's end; nor one whose sink is blocked.
async fn a_server_stops_while_a_consumer_waits(version: Version) {
    let cluster = Cluster::new(version).await;
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    cluster.append(&[("k", "first")]).await;
    recorder.confirm_until("first", PATIENCE).await;
    for is_blocked in [false, true] {
        // Something that is not acknowledged, which the server would wait for.
        cluster.append(&[("k", if is_blocked { "third" } else { "second" })]).await;
        let server = std::sync::Arc::clone(&cluster.server);
        let stop = tokio::task::spawn_blocking(move || {
            let began = Instant::now();
            server.stop(Shutdown::Fast).expect("stop");
            began.elapsed()
        });
        let took = if is_blocked {
            stop.await.expect("it stops")
        } else {
            tokio::pin!(stop);
            loop {
                tokio::select! {
                    took = &mut stop => break took.expect("it stops"),
                    _ = recorder.step(Duration::from_millis(50), 512) => {}
                }
            }
        };
        println!("blocked: {is_blocked}: {took:?}");
        assert!(took <= Duration::from_secs(5), "{took:?}");
        let server = std::sync::Arc::clone(&cluster.server);
        tokio::task::spawn_blocking(move || server.start().expect("start")).await.expect("starts");
    }
    recorder.confirm_until("third", PATIENCE).await;
    recorder.verify(&cluster.connect().await).await;
}
