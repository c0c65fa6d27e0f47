//! The source recovers from lost snapshots, timeouts and undecodable log without a restart.
//!
//! Invariant: every event arrives once.

use std::time::Duration;

use postrider_core::Checkpoints;
use postrider_servers::postgres::Version;
use postrider_servers::wait::Wait;
use tokio::time::sleep;

use crate::support::*;
use crate::wal_recorder::*;
use crate::wal_slot_faults::start_streaming;
use crate::wal_support::*;

on_both_versions! {
    a_catch_up_replaces_a_snapshot_whose_exporter_ended
    a_baseline_from_during_a_catch_up_is_used_after_it
    the_servers_time_outs_end_no_connection
    rows_written_under_a_broken_publication_come_from_the_table
    the_slot_is_free_before_the_lease_is_released
}

async fn a_catch_up_replaces_a_snapshot_whose_exporter_ended(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    cluster.append(&[("k", "first")]).await;
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    // The slot is made now. Its snapshot is not imported before the first read.
    recorder.ensure_running().await;
    let terminate = "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity
        WHERE backend_type = 'walsender' AND state = 'idle in transaction'
            AND wait_event = 'ClientRead'";
    let wait = Wait::new("a snapshot is exported", PATIENCE);
    while session.execute(terminate, &[]).await.expect("terminate") == 0 {
        wait.pause_async().await.expect("in time");
    }
    recorder.wait_for_error(&["the snapshot was lost with its connection"], PATIENCE).await;
    recorder.confirm_until("first", PATIENCE).await;
    cluster.append(&[("k", "second")]).await;
    recorder.verify(&session).await;
}

/// Retention deletes only what a baseline sees, and an idle outbox gets no further baseline.
async fn a_baseline_from_during_a_catch_up_is_used_after_it(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    session.batch_execute("CREATE TABLE other ()").await.expect("create");
    cluster.append(&[("k", "first")]).await;
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    recorder.read_until("first", PATIENCE).await;
    cluster.append(&[("k", "second")]).await;
    recorder.read_until("second", PATIENCE).await;
    // The stream takes a baseline a second after an event. The reader finds it with its next chunk.
    sleep(Duration::from_secs(3)).await;
    let pass_log = "INSERT INTO other DEFAULT VALUES; SELECT pg_switch_wal()";
    session.batch_execute(pass_log).await.expect("written");
    while recorder.step(Duration::from_secs(1), 512).await {}
    let wait = Wait::new("a baseline sees the last event", PATIENCE);
    let seen = "SELECT coalesce(max(seq), 0) FROM postrider.wal_base";
    while query_value::<i64>(&session, seen).await < 2 {
        recorder.confirm_all().await;
        session.batch_execute(pass_log).await.expect("written");
        recorder.consume_for(Duration::from_secs(1)).await;
        wait.pause_async().await.expect("in time");
    }
}

async fn the_servers_time_outs_end_no_connection(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    cluster.append(&[("k", "first")]).await;
    let mut settings = vec!["idle_session_timeout", "idle_in_transaction_session_timeout"];
    settings
        .extend((version.read_major().expect("a version") >= 17).then_some("transaction_timeout"));
    for setting in settings {
        session.batch_execute(&format!("ALTER ROLE ALL SET {setting} = '1s'")).await.expect("set");
    }
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    // The first process waits with an exported snapshot, the second one without.
    for payload in ["second", "third"] {
        let wal = recorder.wal().await;
        sleep(Duration::from_secs(2)).await;
        recorder.wait_until_streaming(&session).await;
        cluster.append(&[("k", payload)]).await;
        recorder.confirm_until(payload, PATIENCE).await;
        assert_eq!(wal.counts().reconnects, 0, "{:?}", recorder.errors);
        recorder.end();
    }
}

/// The relay cannot decode the first row, and the server cannot decode the second one.
async fn rows_written_under_a_broken_publication_come_from_the_table(version: Version) {
    let (cluster, mut recorder, session) = start_streaming(version).await;
    let publish = "ALTER PUBLICATION postrider_outbox SET TABLE ONLY postrider.outbox";
    for limit in ["(xid, seq)", "WHERE (1 / (seq - seq) = 1)"] {
        recorder.end();
        session.batch_execute(&format!("{publish} {limit}")).await.expect("limit");
        cluster.append(&[("k", limit)]).await;
        session.batch_execute(publish).await.expect("restore");
        recorder.confirm_until(limit, PATIENCE).await;
        // The first catch-up does not see this one.
        let later = format!("after {limit}");
        cluster.append(&[("k", &later)]).await;
        recorder.confirm_until(&later, PATIENCE).await;
        recorder.wait_until_streaming(&session).await;
    }
    recorder.verify(&session).await;
}

async fn the_slot_is_free_before_the_lease_is_released(version: Version) {
    let (_cluster, mut recorder, session) = start_streaming(version).await;
    let wal = recorder.wal().await;
    recorder.end();
    wal.flush().await;
    assert!(
        !query_value::<bool>(&session, "SELECT bool_or(active) FROM pg_replication_slots").await
    );
}
