//! Breaks the replication connection in each possible way.
//!
//! Invariant: while the process keeps running, each event arrives once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use postrider_servers::postgres::{Options, Version};
use postrider_servers::proxy::{Direction, Proxy};
use postrider_servers::wait::Wait;
use tokio::time::{Instant, sleep};

use crate::support::*;
use crate::wal_recorder::*;
use crate::wal_support::*;

on_both_versions! {
    events_flow_again_after_each_break
    #[ignore = "slow"]
    an_idle_stream_that_fell_silent_is_found
    the_connection_of_a_process_that_ended_is_waited_for
    #[ignore = "slow"]
    a_frozen_server_process_is_reported
}

/// What the issue allows.
const FLOWING: Duration = Duration::from_secs(15);

/// The connection beside the stream, by its last statement.
pub(crate) const CONTROL: &str = "state = 'idle' AND query = 'COMMIT /* outside the pool */'";

/// The cluster's database behind a proxy.
fn start_proxy(cluster: &Cluster) -> (Proxy, String) {
    let port = cluster.server.port();
    let proxy = Proxy::start(([127, 0, 0, 1], port).into()).expect("a proxy");
    let url = cluster.database.url().replace(&format!(":{port}/"), &format!(":{}/", proxy.port()));
    (proxy, url)
}

async fn append(cluster: &Cluster, number: u64) {
    let key = format!("k{}", number % 3);
    let text = number.to_string();
    cluster.append(&[(key.as_str(), text.as_str())]).await;
}

async fn end_by(cluster: &Cluster, which: &str) {
    let sql = format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {which}");
    let session = cluster.connect().await;
    let wait = Wait::new(which, FLOWING);
    while session.execute(&sql, &[]).await.expect("terminate") == 0 {
        wait.pause_async().await.expect("in time");
    }
}

async fn events_flow_again_after_each_break(version: Version) {
    let cluster = Arc::new(Cluster::new(version).await);
    let (proxy, url) = start_proxy(&cluster);
    let mut recorder = RecordingConsumer::new(url);
    let written = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let writer = {
        let cluster = Arc::clone(&cluster);
        let written = Arc::clone(&written);
        let stop = Arc::clone(&stop);
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                append(&cluster, written.load(Ordering::Relaxed)).await;
                written.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_millis(20)).await;
            }
        })
    };
    recorder.wait_until_streaming(&cluster.connect().await).await;
    for fault in 0..8 {
        let began = Instant::now();
        match fault {
            0 => proxy.reset_all(),
            1 => proxy.close_all(),
            2 => proxy.half_close_all(),
            3 => end_by(&cluster, "backend_type = 'walsender'").await,
            4 => end_by(&cluster, CONTROL).await,
            5 => proxy.lose_all(Direction::ToClient),
            6 => proxy.lose_all(Direction::ToServer),
            _ => {
                proxy.lose_all(Direction::ToClient);
                proxy.lose_all(Direction::ToServer);
            }
        }
        let after = written.load(Ordering::Relaxed) + 20;
        recorder.read_until(&after.to_string(), FLOWING).await;
        println!("fault {fault}: {:?}", began.elapsed());
        recorder.confirm_all().await;
    }
    stop.store(true, Ordering::Relaxed);
    writer.await.expect("it writes");
    recorder.verify(&cluster.connect().await).await;
}

/// Nothing comes, and nobody says that nothing can come any more. The server's own process would
/// hold the slot for a minute.
async fn an_idle_stream_that_fell_silent_is_found(version: Version) {
    let cluster = Cluster::new(version).await;
    let (proxy, url) = start_proxy(&cluster);
    let mut recorder = RecordingConsumer::new(url);
    append(&cluster, 0).await;
    recorder.wait_until_streaming(&cluster.connect().await).await;
    for (number, ways) in [
        (1, &[Direction::ToClient][..]),
        (2, &[Direction::ToServer]),
        (3, &[Direction::ToServer, Direction::ToClient]),
    ] {
        ways.iter().for_each(|way| proxy.lose_all(*way));
        append(&cluster, number).await;
        let began = Instant::now();
        recorder.read_until(&number.to_string(), FLOWING).await;
        println!("lost {ways:?}: {:?}", began.elapsed());
        recorder.confirm_all().await;
    }
    recorder.verify(&cluster.connect().await).await;
}

/// The message names the slot and who holds it, and the wait is the server's own.
async fn the_connection_of_a_process_that_ended_is_waited_for(version: Version) {
    let cluster = Cluster::with(Options::new(version).setting("wal_sender_timeout = 60s")).await;
    let (proxy, url) = start_proxy(&cluster);
    let mut recorder = RecordingConsumer::new(url);
    append(&cluster, 0).await;
    recorder.wait_until_streaming(&cluster.connect().await).await;
    let pid: i32 =
        query_value(&cluster.connect().await, "SELECT active_pid FROM pg_replication_slots").await;
    proxy.lose_all(Direction::ToServer);
    proxy.lose_all(Direction::ToClient);
    recorder.end();
    append(&cluster, 1).await;
    recorder.set_url(cluster.database.url());
    recorder.wait_for_error(&[SLOT, &pid.to_string()], PATIENCE).await;
    // The timeout becomes short only now, or a busy machine would miss the time of waiting.
    let session = cluster.connect().await;
    for sql in ["ALTER SYSTEM SET wal_sender_timeout = '3s'", "SELECT pg_reload_conf()"] {
        session.batch_execute(sql).await.expect("shorten the timeout");
    }
    let began = Instant::now();
    recorder.confirm_until("1", PATIENCE).await;
    let took = began.elapsed();
    println!("{took:?}");
    assert!(took <= Duration::from_secs(4), "{took:?}");
    recorder.verify(&cluster.connect().await).await;
}

/// The walsender is stopped as a process; no time-out of its own can end it.
async fn a_frozen_server_process_is_reported(version: Version) {
    let cluster = Cluster::new(version).await;
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    append(&cluster, 0).await;
    let session = cluster.connect().await;
    recorder.wait_until_streaming(&session).await;
    let pid: i32 = query_value(&session, "SELECT active_pid FROM pg_replication_slots").await;
    let signal = |name: &str| {
        let status = std::process::Command::new("kill").arg(name).arg(pid.to_string()).status();
        assert!(status.expect("kill").success());
    };
    signal("-STOP");
    append(&cluster, 1).await;
    recorder.wait_for_error(&[SLOT, &pid.to_string()], Duration::from_secs(30)).await;
    signal("-CONT");
    recorder.confirm_until("1", FLOWING).await;
    recorder.verify(&session).await;
}
