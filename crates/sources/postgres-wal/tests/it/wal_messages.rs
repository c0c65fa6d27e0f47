//! Events that are in the log alone: `emit`, and reading what it wrote.

use std::time::Duration;

use postrider_core::*;
use postrider_servers::postgres::Version;
use postrider_source_postgres_wal::{Recover, SlotStatus, WalConfig};

use crate::support::*;
use crate::wal_recorder::drop_slot;
use crate::wal_support::*;

on_both_versions! {
    messages_come_once_in_order_over_restarts
    messages_lost_with_a_slot_are_reported_and_not_skipped
    messages_lost_while_a_reader_runs_are_reported
    a_crash_after_the_first_checkpoint_halts_nothing
    an_impossible_message_is_refused_and_a_strangers_is_handed_out
}

async fn start_consumer(cluster: &Cluster) -> TestConsumer {
    TestConsumer::new(cluster.open_wal(WalConfig::new().messages("mine")).await, "sink").await
}

fn emit(payload: &str, rest: &str) -> String {
    format!(
        "SELECT postrider.emit(key => 'k', topic => 't', type => 'T', payload => '{payload}'::text,
            prefix => 'mine'{rest})"
    )
}

async fn messages_come_once_in_order_over_restarts(version: Version) {
    let cluster = Cluster::new(version).await;
    let mut session = cluster.connect().await;
    let mut sink = start_consumer(&cluster).await;
    // It begins where the slot is made: what was before has no place.
    sink.expect_no_events(Duration::from_millis(500)).await;
    session.batch_execute(&emit("1", "")).await.expect("emit");
    let rows =
        "INSERT INTO postrider.outbox (key, topic, type, payload) VALUES ('k', 't', 'T', 'x')";
    session.batch_execute(rows).await.expect("a row, which nobody reads here");
    let tx = session.transaction().await.expect("begin");
    tx.batch_execute(&emit("lost", "")).await.expect("emit");
    tx.batch_execute(&emit("2", ", transactional => false")).await.expect("emit");
    tx.rollback().await.expect("rollback");
    let tx = session.transaction().await.expect("begin");
    for payload in ["3", "4", "5"] {
        tx.batch_execute(&emit(payload, "")).await.expect("emit");
    }
    tx.commit().await.expect("commit");
    session
        .batch_execute(&emit("6", ", prefix => 'theirs'").replace("prefix => 'mine', ", ""))
        .await
        .expect("emit");
    let mut found = Vec::new();
    while found.len() < 5 {
        let batch = sink.next().await;
        found.extend(batch.entries.iter().map(|entry| record(entry).clone()));
    }
    assert_eq!(payloads(&found), ["1", "2", "3", "4", "5"]);
    // One of the three that were committed together is confirmed.
    sink.confirm(&found[2].position, 3).await;
    drop(sink);
    let mut sink = start_consumer(&cluster).await;
    assert_eq!(sink.take(2).await, ["4", "5"]);
    sink.expect_no_events(Duration::from_millis(300)).await;
    session.batch_execute(rows).await.expect("another row");
    assert_eq!(sink.wal.progress().await.expect("readable")[0].pending, 0);
}

/// A new sink begins before its slot does, so its first checkpoint leaves a gap to close.
async fn a_crash_after_the_first_checkpoint_halts_nothing(version: Version) {
    let append = "SELECT postrider.append('k', 't', 'T', '1')".to_owned();
    for (config, write) in [
        (WalConfig::new().messages("mine"), emit("1", "")),
        (WalConfig::new().recover(Recover::Halt), append),
    ] {
        let cluster = Cluster::new(version).await;
        let start = async || {
            TestConsumer::from(cluster.open_wal(config.clone()).await, "sink", StartFrom::Now).await
        };
        let mut sink = start().await;
        let first = sink.next().await;
        sink.confirm(&first.position, 0).await;
        drop(sink);
        cluster.connect().await.batch_execute(&write).await.expect("written");
        assert_eq!(start().await.take(1).await, ["1"]);
    }
}

async fn messages_lost_with_a_slot_are_reported_and_not_skipped(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    let mut sink = start_consumer(&cluster).await;
    sink.expect_no_events(Duration::from_millis(500)).await;
    session.batch_execute(&emit("1", "")).await.expect("emit");
    assert_eq!(sink.take(1).await, ["1"]);
    drop(sink);
    drop_slot(&session).await;
    session.batch_execute(&emit("2", "")).await.expect("emit");
    let wal = cluster.open_wal(WalConfig::new().messages("mine")).await;
    let mut report = wal.report().await.expect("report");
    // The advice is checked without a slot, and with a new slot that has passed the sink.
    for (slot, loss) in
        [(SlotStatus::Missing, "its unread messages are lost"), (SlotStatus::Idle, "no table has")]
    {
        report.slot = slot;
        report.consumers[0].catches_up = true;
        let advice = wal.advice(&report, None).await.expect("advice");
        let text = postrider_core::Notice::into_texts([advice.attention, advice.weaker].concat())
            .join("\n");
        assert!(text.contains(loss), "{text}");
        assert!(text.contains("exceeds the limit, unread messages are lost"), "{text}");
        assert!(!text.contains("from the table"), "{text}");
    }
    let mut sink = start_consumer(&cluster).await;
    assert_halts(&mut sink).await;
}

/// The same, for a reader that began "now" and was never closed.
async fn messages_lost_while_a_reader_runs_are_reported(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    // Makes the slot, so that the next one enters a stream that is there.
    let mut first = start_consumer(&cluster).await;
    first.expect_no_events(Duration::from_millis(500)).await;
    let mut sink = first.start_sibling("later", StartFrom::Now).await;
    sink.expect_no_events(Duration::from_millis(300)).await;
    session.batch_execute(&emit("1", "")).await.expect("emit");
    assert_eq!(sink.take(1).await, ["1"]);
    drop(first);
    drop_slot(&session).await;
    session.batch_execute(&emit("2", "")).await.expect("emit");
    assert_halts(&mut sink).await;
}

async fn assert_halts(sink: &mut TestConsumer) {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    let error = loop {
        let next = sink.reader.next(LIMIT);
        match tokio::time::timeout_at(deadline, next).await.expect("an error in time") {
            Err(error) if error.kind() == ErrorKind::Transient => {}
            Err(error) => break error,
            // A place without an event.
            Ok(ReadOutcome::Batch(batch)) if batch.entries.is_empty() => {
                sink.confirm(&batch.position, 0).await;
            }
            Ok(outcome) => panic!("{outcome:?}"),
        }
    };
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    assert!(error.to_string().contains("postrider consumers remove"), "{error}");
    assert!(!error.to_string().contains("--member"), "{error}");
}

async fn an_impossible_message_is_refused_and_a_strangers_is_handed_out(version: Version) {
    let cluster = Cluster::new(version).await;
    let session = cluster.connect().await;
    let mut sink = start_consumer(&cluster).await;
    sink.expect_no_events(Duration::from_millis(500)).await;
    let empty = emit("x", "").replace("key => 'k'", "key => ''");
    let refused = session.batch_execute(&empty).await.expect_err("an empty key");
    assert!(refused.as_db_error().expect("the server's").message().contains("key"));
    let strange = "SELECT pg_logical_emit_message(true, 'mine', 'hello')";
    session.batch_execute(strange).await.expect("emit");
    let batch = sink.next().await;
    let Some(Entry::Malformed(found)) = batch.entries.first() else { panic!("{batch:?}") };
    assert_eq!(&found.raw[..], b"hello");
}
