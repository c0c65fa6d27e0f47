//! One table with outbox writers and serialised writers.
//!
//! Invariant: what was committed before a writer calls `lock_feed` comes before it in the feed.

use std::sync::Arc;

use super::fixture::{Fixture, START, enqueue, get_ulid, run, run_with_feed};
use super::integers::read_all;

const NOON: &str = "2023-05-31T12:00:00";
const BOTH: &str = "@outbox = 1, @serialize_writers = 1";

/// The statements of a serialised writer of ULIDs, which return the event's ULID.
fn write_serialised(aggregate: i64, version: i32) -> String {
    format!(
        "declare @ulid binary(16);
         exec changefeed.[lock_feed:myservice.MyEvent] @shard_id = 0, @ulid = @ulid output;
         insert into changefeed.[feed:myservice.MyEvent] (shard_id, ulid, AggregateID, Version)
         values (0, @ulid, {aggregate}, {version});
         select @ulid;"
    )
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn a_serialised_writer_comes_behind_unread_outbox_rows_and_knows_its_position() {
    run_with_feed(|fixture| async move {
        let mut session = fixture.open_session().await;
        session.enqueue(0, 1, 1, NOON).await;
        let set_up = "exec changefeed.setup_feed N'myservice.MyEvent',";
        session.run(&format!("{set_up} {BOTH}")).await;
        session.expect_refusal(&format!("{set_up} @outbox = 1"), 55001).await;
        session.run(&format!("begin transaction; {} rollback;", write_serialised(1, 99))).await;
        let own_row = enqueue(0, 1, 2, NOON);
        let batch = format!("begin transaction; {own_row} {} commit;", write_serialised(1, 3));
        let known = session.run(&batch).await.into_iter().flatten().last().expect("a row");
        session.enqueue(0, 1, 4, NOON).await;
        let seen = session.read_all(0, START).await;
        assert_eq!(seen.iter().map(|record| record.version).collect::<Vec<_>>(), [1, 2, 3, 4]);
        assert_eq!(seen[2].ulid, get_ulid(&known, 0));
    });
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn an_open_serialised_writer_stops_no_outbox_writer_and_no_reader_passes_it() {
    run(|fixture| async move {
        let mut open = fixture.make_feed(BOTH).await;
        open.run(&format!("begin transaction; {}", write_serialised(1, 1))).await;
        let mut session = fixture.open_session().await;
        session.run("set lock_timeout 1000").await;
        session.enqueue(0, 2, 2, NOON).await;
        let refusal = session.try_read(0, START, 10).await.expect_err("it waits for the lock");
        assert_eq!(refusal.number, if fixture.snapshots { 77103 } else { 1222 }, "{refusal:?}");
        open.run("commit").await;
        let seen = session.read_all(0, START).await;
        assert_eq!(seen.iter().map(|record| record.version).collect::<Vec<_>>(), [1, 2]);
    });
}

/// Writes versions 1 to 20 of an aggregate, as `100 * aggregate + version`, by each mode in turn.
async fn write_in_turns(fixture: Arc<Fixture>, aggregate: i32) {
    let mut session = fixture.open_session().await;
    for version in (1..=20).map(|version| 100 * aggregate + version) {
        let serialised = format!(
            "declare @first bigint;
             exec changefeed.[lock_feed:myservice.MyEvent] @shard_id = 0, @first = @first output;
             insert into changefeed.[feed:myservice.MyEvent]
                 (shard_id, sequence_number, AggregateID, Version)
             values (0, @first, {aggregate}, {version});"
        );
        let outbox = enqueue(0, aggregate.into(), version, NOON);
        let write = if (version + aggregate) % 2 == 0 { serialised } else { outbox };
        if version % 5 == 0 {
            session.run(&format!("begin transaction; {write} rollback;")).await;
        }
        session.run(&format!("begin transaction; {write} commit;")).await;
    }
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn writers_of_both_modes_at_once_leave_no_gap_and_keep_each_keys_order() {
    run(|fixture| async move {
        let mut reader = fixture.make_feed(&format!("{BOTH}, @positions = N'integer'")).await;
        let writers: Vec<_> =
            (1..=4).map(|n| tokio::spawn(write_in_turns(fixture.clone(), n))).collect();
        let mut seen: Vec<(i64, i32)> = Vec::new();
        let mut is_done = false;
        while !is_done {
            is_done = writers.iter().all(tokio::task::JoinHandle::is_finished);
            let after = seen.last().map_or(0, |record| record.0);
            seen.extend(read_all(&mut reader, 0, after).await);
        }
        for writer in writers {
            writer.await.expect("a writer");
        }
        assert!(seen.iter().map(|record| record.0).eq(1..=80), "{seen:?}");
        for aggregate in 1..=4 {
            let versions = seen.iter().filter(|it| it.1 / 100 == aggregate).map(|it| it.1 % 100);
            assert!(versions.eq(1..=20), "{aggregate}: {seen:?}");
        }
    });
}

/// An outbox writer of the same key comes between a serialised writer's two steps. The second
/// round has the order that the guide warns of.
#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn a_key_keeps_its_order_only_if_its_row_is_locked_before_lock_feed() {
    let write_row = "update myservice.MyEvent set ChosenShoeSize = ChosenShoeSize + 1;";
    let lock_feed = "declare @ulid binary(16);
        exec changefeed.[lock_feed:myservice.MyEvent] @shard_id = 0, @ulid = @ulid output;
        insert into #position values (@ulid);";
    let publish = "insert into changefeed.[feed:myservice.MyEvent]
            (shard_id, ulid, AggregateID, Version)
        select 0, p.ulid, 1, e.ChosenShoeSize from #position as p cross join myservice.MyEvent as e;
        delete from #position;";
    let by_outbox = format!(
        "begin transaction; {write_row}
         insert into changefeed.[outbox:myservice.MyEvent] (shard_id, AggregateID, Version)
         select 0, 1, ChosenShoeSize from myservice.MyEvent; commit;"
    );
    run(move |fixture| async move {
        let mut serialised = fixture.make_feed(BOTH).await;
        serialised.run("insert into myservice.MyEvent values (1, 0, 0)").await;
        serialised.run("create table #position (ulid binary(16) not null)").await;
        let mut other = fixture.open_session().await;
        other.run("set xact_abort on; set lock_timeout 300").await;
        for (first, second) in [(write_row, lock_feed), (lock_feed, write_row)] {
            serialised.run(&format!("begin transaction; {first}")).await;
            let is_blocked = other.try_run(&by_outbox).await.is_err();
            assert_eq!(is_blocked, first == write_row);
            serialised.run(&format!("{second} {publish} commit;")).await;
            if is_blocked {
                other.run(&format!("if @@trancount > 0 rollback; {by_outbox}")).await;
            }
        }
        let seen = serialised.read_all(0, START).await;
        assert_eq!(seen.iter().map(|record| record.version).collect::<Vec<_>>(), [1, 2, 4, 3]);
    });
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn lock_feed_of_both_modes_is_refused_under_snapshot() {
    run(|fixture| async move {
        let mut session = fixture.make_feed(BOTH).await;
        session.run("set transaction isolation level snapshot").await;
        let batch = format!("begin transaction; {} commit;", write_serialised(1, 1));
        let refusal = session.try_run(&batch).await.expect_err("it is refused");
        // 3952: the database does not allow such transactions at all.
        assert!([77203, 3952].contains(&refusal.number), "{refusal:?}");
        session.run("if @@trancount > 0 rollback").await;
        session.run("set transaction isolation level read committed").await;
        session.run(&batch).await;
    });
}
