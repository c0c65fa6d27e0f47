//! Slots and publications that are not as they should be: each is named with its remedy, and then
//! nothing is missing.

use std::time::Duration;

use postrider_core::*;
use postrider_servers::postgres::Version;
use postrider_source_postgres_wal::{Recover, WalConfig};

use crate::support::*;
use crate::wal_connection::CONTROL;
use crate::wal_recorder::*;
use crate::wal_support::*;

on_both_versions! {
    an_advanced_slot_is_reported_or_recovered_from
    a_slot_that_is_advanced_before_the_stream_begins_is_noticed
    a_slot_of_another_plugin_is_named
    a_slot_of_another_database_is_named
    a_slot_that_another_reads_is_named
    a_slot_older_than_its_publication_is_made_anew
    a_publication_emptied_while_it_is_read_is_named
    a_publication_dropped_while_it_is_read_is_made_anew
    a_filter_on_the_publication_is_named
    the_table_is_read_while_a_slot_waits_for_a_stranger
    a_missing_privilege_is_reported_with_its_remedy
}

const SOON: Duration = Duration::from_secs(10);
const REMEDY: &str = "set `slot` to another name";
const DROP: &str = "SELECT pg_drop_replication_slot('postrider_outbox')";

async fn append(cluster: &Cluster, numbers: std::ops::Range<u32>) {
    for number in numbers {
        cluster.append(&[("k", &number.to_string())]).await;
    }
}

/// A cluster and a consumer that has had `first` from the table and `0` from the log.
pub(crate) async fn start_streaming(
    version: Version,
) -> (Cluster, RecordingConsumer, tokio_postgres::Client) {
    let cluster = Cluster::new(version).await;
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    let session = cluster.connect().await;
    cluster.append(&[("k", "first")]).await;
    recorder.wait_until_streaming(&session).await;
    append(&cluster, 0..1).await;
    recorder.confirm_until("0", PATIENCE).await;
    (cluster, recorder, session)
}

async fn wait_until_slot_free(session: &tokio_postgres::Client) {
    wait_until_true(session, "SELECT count(*) = 0 FROM pg_replication_slots WHERE active").await;
}

async fn an_advanced_slot_is_reported_or_recovered_from(version: Version) {
    let (cluster, mut recorder, session) = start_streaming(version).await;
    recorder.end();
    wait_until_slot_free(&session).await;
    append(&cluster, 1..4).await;
    // So that all of it is written.
    session.execute("SELECT pg_switch_wal()", &[]).await.expect("switch");
    let advance = "SELECT count(pg_replication_slot_advance('postrider_outbox',
        pg_current_wal_lsn()))";
    query_value::<i64>(&session, advance).await;
    append(&cluster, 4..6).await;
    // With recover = "halt", the reader stops and reports the position.
    let halting = WalConfig::new().recover(Recover::Halt);
    let mut sink = TestConsumer::new(cluster.open_wal(halting).await, "sink").await;
    let limit = BatchLimit { records: 512, bytes: 1 << 20 };
    let reported = tokio::time::timeout(SOON, sink.reader.next(limit)).await.expect("in time");
    let reported = reported.expect_err("a gap");
    assert_eq!(reported.kind(), ErrorKind::Unsupported);
    let reported = reported.chain();
    for word in ["the slot begins at", "the checkpoint is at", "recover = \"auto\""] {
        assert!(reported.contains(word), "{reported}");
    }
    drop(sink);
    wait_until_slot_free(&session).await;
    recorder.verify(&session).await;
    assert_eq!(recorder.wal().await.counts().catch_ups, 1);
}

/// Between the look at the slot and the stream nobody holds it.
async fn a_slot_that_is_advanced_before_the_stream_begins_is_noticed(version: Version) {
    let (cluster, mut recorder, session) = start_streaming(version).await;
    recorder.end();
    wait_until_slot_free(&session).await;
    append(&cluster, 1..4).await;
    // A reader that has not asked yet: the slot was looked at, and the stream waits for it.
    recorder.ensure_running().await;
    let looked = format!("SELECT count(*) > 0 FROM pg_stat_activity WHERE {CONTROL}");
    wait_until_true(&session, &looked).await;
    session.execute("SELECT pg_switch_wal()", &[]).await.expect("switch");
    let advance = "SELECT count(pg_replication_slot_advance('postrider_outbox',
        pg_current_wal_lsn()))";
    query_value::<i64>(&session, advance).await;
    append(&cluster, 4..6).await;
    recorder.verify(&session).await;
    let reported =
        recorder.errors.iter().any(|error| error.chain().contains("another process moved"));
    assert!(reported, "{:?}", recorder.errors);
}

async fn a_slot_of_another_plugin_is_named(version: Version) {
    let (cluster, mut recorder, session) = start_streaming(version).await;
    recorder.end();
    drop_slot(&session).await;
    // `pgoutput` is the only plugin that each server has; a physical slot is as foreign.
    let make = "SELECT count(pg_create_physical_replication_slot('postrider_outbox'))";
    query_value::<i64>(&session, make).await;
    append(&cluster, 1..3).await;
    recorder.wait_for_error(&[SLOT, "it is physical", REMEDY], SOON).await;
    session.execute(DROP, &[]).await.expect("dropped");
    let make = "SELECT count(pg_create_logical_replication_slot('postrider_outbox',
        'test_decoding'))";
    if session.execute(make, &[]).await.is_ok() {
        append(&cluster, 3..5).await;
        recorder.wait_for_error(&[SLOT, "its plugin is test_decoding", REMEDY], SOON).await;
        session.execute(DROP, &[]).await.expect("dropped");
    }
    recorder.verify(&session).await;
}

async fn a_slot_of_another_database_is_named(version: Version) {
    let (cluster, mut recorder, session) = start_streaming(version).await;
    recorder.end();
    drop_slot(&session).await;
    let elsewhere = Cluster::on_server(std::sync::Arc::clone(&cluster.server)).await;
    let there = elsewhere.connect().await;
    let make = "SELECT count(pg_create_logical_replication_slot('postrider_outbox', 'pgoutput'))";
    query_value::<i64>(&there, make).await;
    append(&cluster, 1..3).await;
    let name = elsewhere.database.name();
    recorder.wait_for_error(&[SLOT, "it belongs to database", name, REMEDY], SOON).await;
    let refused = recorder.wal().await.ready().await.expect_err("a foreign slot");
    assert_eq!(refused.kind(), ErrorKind::Unsupported);
    assert!(!refused.chain().contains("drop"), "{refused}");
    there.execute(DROP, &[]).await.expect("dropped");
    recorder.verify(&session).await;
}

/// The holder is named, and takes nothing away.
async fn a_slot_that_another_reads_is_named(version: Version) {
    let (cluster, mut recorder, session) = start_streaming(version).await;
    recorder.end();
    wait_until_slot_free(&session).await;
    let mut holder = RecordingConsumer::new(cluster.database.url()).with_name("other");
    holder.confirm_until("0", PATIENCE).await;
    append(&cluster, 1..3).await;
    holder.confirm_until("2", PATIENCE).await;
    let pid: i32 = query_value(&session, "SELECT active_pid FROM pg_replication_slots").await;
    recorder.wait_for_error(&[SLOT, "another process", &pid.to_string()], SOON).await;
    holder.end();
    append(&cluster, 3..5).await;
    recorder.verify(&session).await;
    recorder.end();
    holder.verify(&session).await;
}

/// Before version 18 such a slot can't be read at all; from 18 on it passes over in silence
/// what was written before.
async fn a_slot_older_than_its_publication_is_made_anew(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    let make = "SELECT count(pg_create_logical_replication_slot('postrider_outbox', 'pgoutput'))";
    query_value::<i64>(&session, make).await;
    append(&cluster, 0..3).await;
    let mut recorder = RecordingConsumer::new(cluster.database.url());
    recorder.confirm_until("2", PATIENCE).await;
    append(&cluster, 3..5).await;
    recorder.verify(&session).await;
    // And once more, with a consumer that is known.
    recorder.end();
    drop_slot(&session).await;
    session.batch_execute("DROP PUBLICATION postrider_outbox").await.expect("drop");
    query_value::<i64>(&session, make).await;
    append(&cluster, 5..8).await;
    recorder.confirm_until("7", PATIENCE).await;
    append(&cluster, 8..9).await;
    recorder.verify(&session).await;
}

async fn a_publication_emptied_while_it_is_read_is_named(version: Version) {
    let (cluster, mut recorder, session) = start_streaming(version).await;
    for round in 0..2 {
        let drop = "ALTER PUBLICATION postrider_outbox DROP TABLE postrider.outbox";
        session.batch_execute(drop).await.expect("drop");
        append(&cluster, 1 + round * 10..6 + round * 10).await;
        let remedy = "ALTER PUBLICATION \"postrider_outbox\" ADD TABLE";
        if round == 0 {
            recorder.wait_for_error(&["does not include the outbox", remedy], SOON).await;
        }
        // The second time before anybody has noticed.
        let add = "ALTER PUBLICATION postrider_outbox ADD TABLE ONLY postrider.outbox";
        session.batch_execute(add).await.expect("add");
        append(&cluster, 6 + round * 10..8 + round * 10).await;
        recorder.verify(&session).await;
    }
}

async fn a_publication_dropped_while_it_is_read_is_made_anew(version: Version) {
    let (cluster, mut recorder, session) = start_streaming(version).await;
    session.batch_execute("DROP PUBLICATION postrider_outbox").await.expect("drop");
    append(&cluster, 1..6).await;
    recorder.wait_for_error(&["publication"], SOON).await;
    append(&cluster, 6..8).await;
    recorder.verify(&session).await;
    let made: i64 = query_value(&session, "SELECT count(*) FROM pg_publication").await;
    assert_eq!(made, 1);
}

async fn a_filter_on_the_publication_is_named(version: Version) {
    let (cluster, mut recorder, session) = start_streaming(version).await;
    let filter =
        "ALTER PUBLICATION postrider_outbox SET TABLE ONLY postrider.outbox WHERE (seq < 0)";
    session.batch_execute(filter).await.expect("filter");
    append(&cluster, 1..6).await;
    recorder.wait_for_error(&["WHERE", "SET TABLE ONLY postrider.outbox"], SOON).await;
    let remedy = "ALTER PUBLICATION postrider_outbox SET TABLE ONLY postrider.outbox";
    session.batch_execute(remedy).await.expect("the remedy works");
    append(&cluster, 6..8).await;
    recorder.verify(&session).await;
}

/// Making a slot waits for every transaction that writes, in any database. First the relay
/// makes its slot, then it finds the one that its predecessor asked for, then it needs a temporary
/// one.
async fn the_table_is_read_while_a_slot_waits_for_a_stranger(version: Version) {
    let (cluster, mut recorder, session) = start_streaming(version).await;
    let stranger = crate::support::open_session(&cluster.server.url("postgres", "postgres")).await;
    let hold = "BEGIN; SELECT pg_current_xact_id()";
    let late = cluster.connect().await;
    let forming = "SELECT count(*) FROM pg_replication_slots WHERE confirmed_flush_lsn IS NULL";
    recorder.end();
    drop_slot(&session).await;
    stranger.batch_execute(hold).await.expect("begin");
    let begin = "BEGIN; SELECT postrider.append('other', 't', 'T', 'late'::bytea)";
    late.batch_execute(begin).await.expect("append");
    append(&cluster, 1..4).await;
    recorder.confirm_until("3", PATIENCE).await;
    // Its number lies below those that were read.
    late.batch_execute("COMMIT").await.expect("commit");
    recorder.confirm_until("late", PATIENCE).await;
    append(&cluster, 4..6).await;
    recorder.read_until("5", PATIENCE).await;
    recorder.confirm(1).await;
    recorder.end();
    append(&cluster, 6..8).await;
    recorder.confirm_until("7", PATIENCE).await;
    assert_eq!(query_value::<i64>(&session, forming).await, 1);
    stranger.batch_execute("COMMIT").await.expect("commit");
    append(&cluster, 8..10).await;
    recorder.wait_until_streaming(&session).await;
    recorder.verify(&session).await;

    stranger.batch_execute(hold).await.expect("begin");
    let change = "ALTER PUBLICATION postrider_outbox DROP TABLE postrider.outbox;
        ALTER PUBLICATION postrider_outbox ADD TABLE ONLY postrider.outbox";
    session.batch_execute(change).await.expect("change the publication");
    append(&cluster, 10..12).await;
    recorder.confirm_until("11", PATIENCE).await;
    assert_eq!(query_value::<i64>(&session, forming).await, 1);
    stranger.batch_execute("COMMIT").await.expect("commit");
    append(&cluster, 12..14).await;
    recorder.wait_until_streaming(&session).await;
    recorder.verify(&session).await;
}

async fn a_missing_privilege_is_reported_with_its_remedy(version: Version) {
    let (cluster, mut recorder, session) = start_streaming(version).await;
    recorder.end();
    let role = "CREATE ROLE plain LOGIN; SELECT postrider.grant_relay('plain')";
    session.batch_execute(role).await.expect("a role");
    recorder.set_url(cluster.database.url_as("plain", None));
    append(&cluster, 1..3).await;
    let refusal = recorder.wait_for_error(&["ALTER ROLE", "REPLICATION"], SOON).await;
    assert_eq!(refusal.kind(), ErrorKind::Transient, "the same reader continues");
    session.batch_execute("ALTER ROLE plain REPLICATION").await.expect("the remedy");
    session.batch_execute("DROP PUBLICATION postrider_outbox").await.expect("drop");
    recorder.wait_for_error(&["there is no publication", "CREATE PUBLICATION"], SOON).await;
    let remedy = "CREATE PUBLICATION postrider_outbox FOR TABLE ONLY postrider.outbox
        WITH (publish = 'insert', publish_via_partition_root = true)";
    session.batch_execute(remedy).await.expect("the remedy");
    recorder.verify(&session).await;
}
