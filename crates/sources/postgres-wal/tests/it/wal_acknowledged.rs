//! Slot acknowledgements as a third connection sees them, and catch-ups beside a stream.

use std::time::Duration;

use postrider_core::*;
use postrider_servers::postgres::{Options, Version};
use postrider_servers::wait::Wait;
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;

use crate::support::*;
use crate::wal_recorder::*;
use crate::wal_support::*;

on_both_versions! {
    what_is_not_confirmed_is_not_acknowledged
    a_catch_up_beside_a_stream_is_finished_after_an_end
    a_catch_up_whose_connection_ends_goes_on
    a_consumer_far_behind_holds_up_no_other
}

/// Bytes 11 to 17 of a position are its place in the log.
fn lsn(position: &Position) -> i64 {
    let bytes = &position.as_bytes()[11..18];
    bytes.iter().fold(0, |lsn, byte| lsn << 8 | i64::from(*byte))
}

const CONFIRMED: &str = "SELECT (confirmed_flush_lsn - '0/0')::bigint FROM pg_replication_slots
    WHERE slot_name = 'postrider_outbox'";

/// Waits until this LSN, or a later one, is acknowledged to the server.
async fn wait_until_acknowledged(session: &Client, place: i64) {
    let wait = Wait::new("the LSN is acknowledged", PATIENCE);
    while query_value::<i64>(session, CONFIRMED).await < place {
        assert!(wait.pause_async().await.is_ok(), "{place} was not acknowledged");
    }
}

/// Three transactions: what is confirmed is acknowledged within seconds, and never more, not with
/// time, nor with the log of others, nor at an end.
async fn what_is_not_confirmed_is_not_acknowledged(version: Version) {
    let cluster = Cluster::with(Options::new(version).setting("autovacuum = off")).await;
    let session = cluster.connect().await;
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    cluster.append(&[("k", "first")]).await;
    recorder.wait_until_streaming(&session).await;
    for name in ["1", "2", "3"] {
        cluster.append(&[("k", name)]).await;
    }
    recorder.read_until("3", PATIENCE).await;
    let places: Vec<i64> = recorder.unconfirmed_positions().map(lsn).collect();
    assert_eq!(places.len(), 3);
    for (confirmed, place) in places.iter().enumerate() {
        session.execute("SELECT pg_switch_wal()", &[]).await.expect("foreign log");
        let deadline = Instant::now() + Duration::from_millis(2_500);
        while Instant::now() < deadline {
            let acknowledged = query_value::<i64>(&session, CONFIRMED).await;
            // A commit's own place is where it begins: it is sent again from there.
            assert!(
                acknowledged <= *place,
                "{acknowledged} was acknowledged, {place} is not confirmed"
            );
            sleep(Duration::from_millis(20)).await;
        }
        recorder.confirm(1).await;
        if let Some(next) = places.get(confirmed + 1) {
            wait_until_acknowledged(&session, *place).await;
            assert!(query_value::<i64>(&session, CONFIRMED).await <= *next);
        }
    }
    recorder.end();
    recorder.verify(&session).await;
}

/// The slot was lost and made anew without the second consumer, which then reads the table beside
/// the first one's stream. When their process ends, the slot is not beyond the place where the
/// second one was: only that its catch-up had not come to its end tells what it lacks.
async fn a_catch_up_beside_a_stream_is_finished_after_an_end(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    let mut first = RecordingConsumer::new(cluster.database.url());
    cluster.append(&[("k", "first")]).await;
    first.wait_until_streaming(&session).await;
    let begun = first.ensure_running().await.start_sibling("second", StartFrom::Oldest).await;
    let mut second = RecordingConsumer::from_consumer(begun, "second");
    second.confirm_until("first", PATIENCE).await;
    second.consume_for(Duration::from_millis(500)).await;
    first.end();
    second.end();
    drop_slot(&session).await;
    for n in 0..40 {
        cluster.append(&[("k", &n.to_string())]).await;
    }
    first.confirm_until("39", PATIENCE).await;
    first.wait_until_streaming(&session).await;
    cluster.append(&[("k", "40")]).await;
    first.read_until("40", PATIENCE).await;
    let again = first.ensure_running().await.start_sibling("second", StartFrom::Oldest).await;
    second.resume_with(again);
    while second.unconfirmed() < 10 {
        second.step(Duration::from_secs(1), 5).await;
    }
    second.confirm(6).await;
    first.end();
    second.end();
    cluster.append(&[("k", "41")]).await;
    second.set_url(cluster.database.url());
    second.verify(&session).await;
    second.end();
    first.verify(&session).await;
}

/// The snapshot is still there, and is read a second time: from where the checkpoint stands in it.
async fn a_catch_up_whose_connection_ends_goes_on(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    // More than all buffers hold.
    let fill = "SELECT count(postrider.append('k' || n % 7, 't', 'T',
        convert_to(n || repeat('x', 2000), 'UTF8'))) FROM generate_series(1, 12000) AS n";
    assert_eq!(query_value::<i64>(&session, fill).await, 12_000);
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    while recorder.had.len() < 700 {
        recorder.step(Duration::from_secs(1), 100).await;
    }
    recorder.confirm(500).await;
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE query LIKE 'SELECT e.xid, %'";
    assert_eq!(session.execute(end, &[]).await.expect("terminate"), 1);
    recorder.verify(&session).await;
    assert_eq!(recorder.wal().await.counts().catch_ups, 2);
}

/// One consumer does not come for its events; the other one has all of them, and in the end so has
/// the first.
async fn a_consumer_far_behind_holds_up_no_other(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    let mut quick = RecordingConsumer::new(cluster.database.url());
    cluster.append(&[("k", "first")]).await;
    quick.wait_until_streaming(&session).await;
    let begun = quick.ensure_running().await.start_sibling("slow", StartFrom::Oldest).await;
    let mut slow = RecordingConsumer::from_consumer(begun, "slow");
    slow.confirm_until("first", PATIENCE).await;
    slow.consume_for(Duration::from_millis(300)).await;
    let fill = "SELECT count(postrider.append('k' || n % 7, 't', 'T',
        convert_to(n || repeat('x', 2000), 'UTF8'))) FROM generate_series(1, 12000) AS n";
    assert_eq!(query_value::<i64>(&session, fill).await, 12_000);
    quick.verify(&session).await;
    slow.verify(&session).await;
}
