//! Feeds whose positions are integers.
//!
//! Invariant: a shard's numbers begin at 1 and have no gap, whatever rolls back.

use super::fixture::{Session, enqueue, run};

const NOON: &str = "2023-05-31T12:00:00";
const OUTBOX: &str = "@outbox = 1, @positions = N'integer'";

fn read_page_sql(shard: i32, cursor: i64) -> String {
    format!("exec changefeed.[read_page:myservice.MyEvent] {shard}, {cursor}, 3")
}

/// Reads a shard to its head, and returns each record's number and version.
pub(super) async fn read_all(session: &mut Session, shard: i32, after: i64) -> Vec<(i64, i32)> {
    let mut all: Vec<(i64, i32)> = Vec::new();
    loop {
        let cursor = all.last().map_or(after, |record| record.0);
        let rows: Vec<_> =
            session.run(&read_page_sql(shard, cursor)).await.into_iter().flatten().collect();
        if rows.is_empty() {
            return all;
        }
        for row in rows {
            let number = row.get("sequence_number").expect("a number");
            all.push((number, row.get(2).expect("a version")));
        }
    }
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn each_shard_counts_from_one_without_a_gap() {
    run(|fixture| async move {
        let mut session = fixture.make_feed(OUTBOX).await;
        session.run(&format!("begin transaction; {} rollback;", enqueue(0, 1, 99, NOON))).await;
        for version in 1..=4 {
            session.enqueue(0, 1, version, &format!("202{version}-01-01")).await;
        }
        session.enqueue(1, 2, 7, NOON).await;
        assert_eq!(read_all(&mut session, 0, 0).await, [(1, 1), (2, 2), (3, 3), (4, 4)]);
        assert_eq!(read_all(&mut session, 1, 0).await, [(1, 7)]);
        // Setting up again without @positions keeps them.
        session.run("exec changefeed.setup_feed N'myservice.MyEvent', @outbox = 1").await;
        session.enqueue(0, 1, 5, NOON).await;
        assert_eq!(read_all(&mut session, 0, 3).await, [(4, 4), (5, 5)]);
    });
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn integer_cursors_are_checked_against_head_and_horizon() {
    run(|fixture| async move {
        let mut session = fixture.make_feed(OUTBOX).await;
        let head = |time: &str| {
            format!(
                "declare @head bigint;
                 exec changefeed.[position_at:myservice.MyEvent] 0, {time}, @head output;
                 select @head;"
            )
        };
        let prune =
            |rest: &str| format!("exec changefeed.[prune_feed:myservice.MyEvent] 0, {rest}");
        assert_eq!(session.query_numbers(&head("null")).await, [0]);
        for version in 1..=4 {
            session.enqueue(0, 1, version, NOON).await;
        }
        read_all(&mut session, 0, 0).await;
        session.expect_refusal(&read_page_sql(0, 5), 77111).await;
        session.expect_refusal(&read_page_sql(0, -1), 77112).await;
        session.expect_refusal(&head("'2023-01-01'"), 77102).await;
        session.expect_refusal(&prune("2, '2023-01-01'"), 77102).await;
        session.run(&prune("2")).await;
        assert!(
            session.expect_refusal(&read_page_sql(0, 1), 77112).await.text.contains("horizon 2")
        );
        for cursor in [0, 2] {
            assert_eq!(read_all(&mut session, 0, cursor).await, [(3, 3), (4, 4)]);
        }
        session.run(&prune("4")).await;
        assert_eq!(session.query_numbers(&head("null")).await, [4]);
        session.enqueue(0, 1, 5, NOON).await;
        assert_eq!(read_all(&mut session, 0, 4).await, [(5, 5)]);
    });
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn serialised_writers_reserve_numbers_and_a_rollback_gives_them_back() {
    run(|fixture| async move {
        let mut session =
            fixture.make_feed("@serialize_writers = 1, @positions = N'integer'").await;
        let lock = |count: i32| {
            format!(
                "begin transaction; declare @first bigint;
                 exec changefeed.[lock_feed:myservice.MyEvent] 0, {count}, @first output;
                 select @first;"
            )
        };
        for (count, first, end) in [(3, 1, "commit"), (5, 4, "rollback"), (1, 4, "commit")] {
            assert_eq!(session.query_numbers(&lock(count)).await, [first]);
            session.run(end).await;
        }
        assert_eq!(session.query_numbers(&lock(1)).await, [5]);
        let mut other = fixture.open_session().await;
        other.run("set lock_timeout 300").await;
        other.expect_refusal(&lock(1), 77103).await;
        other.run("if @@trancount > 0 rollback").await;
        other.expect_refusal(&lock(0), 77102).await;
        session.run("commit").await;
    });
}
