//! The source recovers without a restart.
//!
//! What lives here: lost snapshots, the server's time-outs, and log that cannot be decoded.
//! Invariant: every event arrives once.

use std::time::Duration;

use postrider_servers::postgres::Version;
use tokio::time::{Instant, sleep};

use crate::support::*;
use crate::wal_support::*;
use crate::wal_taker::*;

on_both_versions! {
    a_catch_up_replaces_a_snapshot_whose_exporter_ended
}

async fn a_catch_up_replaces_a_snapshot_whose_exporter_ended(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.session().await;
    cluster.append(&[("k", "first")]).await;
    let mut taker = Taker::new(cluster.database.url());
    // The slot is made now. Its snapshot is not imported before the first read.
    taker.rider().await;
    let terminate = "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity
        WHERE backend_type = 'walsender' AND state = 'idle in transaction'
            AND wait_event = 'ClientRead'";
    let deadline = Instant::now() + PATIENCE;
    while session.execute(terminate, &[]).await.expect("terminate") == 0 {
        assert!(Instant::now() < deadline, "no snapshot is exported");
        sleep(Duration::from_millis(20)).await;
    }
    taker.told(&["the snapshot to read from is gone"], PATIENCE).await;
    taker.until("first", PATIENCE).await;
    cluster.append(&[("k", "second")]).await;
    taker.judge(&session).await;
}
