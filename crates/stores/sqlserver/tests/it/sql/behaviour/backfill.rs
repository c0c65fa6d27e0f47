//! Rows that a table had before its feed was set up.
//!
//! Invariant: each row is in the feed once, and none appears behind a reader.

use super::fixture::{START, Session, run, run_with_feed};
use super::integers::read_all;

const NOON: &str = "2023-05-31T12:00:00";
const NOON_MS: u64 = 1_685_534_400_000;

/// Writes versions 1 to 3 of aggregates 0 and 1 into the table alone, the newest first.
async fn write_old_rows(session: &mut Session) {
    let insert = "insert into myservice.MyEvent (AggregateID, Version, ChosenShoeSize) values
        (0, 3, 38), (1, 3, 38), (0, 2, 38), (1, 2, 38), (0, 1, 38), (1, 1, 38)";
    session.run(insert).await;
}

/// Back-fills the rows that match: version n is n seconds after noon. Returns how many were added.
fn backfill_sql(shard: &str, filter: &str, at_head: i32) -> String {
    format!(
        "drop table if exists #backfill;
         select {shard} as shard_id, AggregateID, Version,
             dateadd(second, Version, convert(datetime2(3), '{NOON}')) as time_hint
         into #backfill from myservice.MyEvent where {filter};
         declare @added bigint;
         exec changefeed.[backfill_feed:myservice.MyEvent] {at_head}, @added output;
         select @added;"
    )
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn old_rows_come_once_with_their_times_and_before_live_ones() {
    run_with_feed(|fixture| async move {
        let mut session = fixture.open_session().await;
        write_old_rows(&mut session).await;
        session.enqueue(0, 0, 4, "2023-05-31T12:00:04").await;
        assert_eq!(
            session.query_numbers(&backfill_sql("AggregateID", "Version = 1", 0)).await,
            [2]
        );
        let all = backfill_sql("AggregateID", "1 = 1", 0);
        assert_eq!(session.query_numbers(&all).await, [4]);
        assert_eq!(session.query_numbers(&all).await, [0], "they are in the outbox");
        for (shard, count) in [(0, 4), (1, 3)] {
            let seen = session.read_all(shard, START).await;
            assert!(seen.iter().all(|record| record.aggregate == i64::from(shard)));
            assert!(seen.iter().map(|record| record.version).eq(1..=count), "{seen:?}");
            let seconds = seen.iter().map(|record| (record.time_ms() - NOON_MS) / 1000);
            assert!(seconds.eq(1..=count.unsigned_abs().into()), "{seen:?}");
        }
        assert_eq!(session.query_numbers(&all).await, [0], "they are in the feed");
    });
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn a_shard_that_was_read_takes_old_rows_only_at_its_head_and_when_asked() {
    run(|fixture| async move {
        let mut session = fixture.make_feed("@outbox = 1, @positions = N'integer'").await;
        write_old_rows(&mut session).await;
        session.enqueue(1, 1, 4, NOON).await;
        assert_eq!(read_all(&mut session, 1, 0).await, [(1, 4)]);
        let refusal = session.expect_refusal(&backfill_sql("AggregateID", "1 = 1", 0), 77116).await;
        assert!(refusal.text.contains("shard 1 "), "{refusal:?}");
        assert_eq!(read_all(&mut session, 0, 0).await, [], "no shard has changed");
        session.expect_refusal(&backfill_sql("nullif(AggregateID, 0)", "1 = 1", 1), 77102).await;
        assert_eq!(session.query_numbers(&backfill_sql("AggregateID", "1 = 1", 1)).await, [6]);
        assert_eq!(read_all(&mut session, 1, 1).await, [(2, 1), (3, 2), (4, 3)]);
    });
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn shards_that_are_uuids_are_back_filled_and_read() {
    run(|fixture| async move {
        let mut session = fixture.make_feed("N'uniqueidentifier', @outbox = 1").await;
        write_old_rows(&mut session).await;
        let shard = "'018f0000-0000-7000-8000-000000000001'";
        let all = backfill_sql(&format!("convert(uniqueidentifier, {shard})"), "1 = 1", 0);
        assert_eq!(session.query_numbers(&all).await, [6]);
        let page = format!("exec changefeed.[read_page:myservice.MyEvent] {shard}, 0x00");
        assert_eq!(session.run(&page).await.into_iter().flatten().count(), 6);
    });
}
