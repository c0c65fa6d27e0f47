//! Running the files again on a database that is in use.
//!
//! Invariant: a caller meets all of the old procedures or all of the new ones.

use super::fixture::{START, run, run_with_feed};
use crate::sql::text::{FILES, split_batches};

const NOON: &str = "2023-05-31T12:00:00";

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn an_upgrade_that_stops_half_way_shows_no_caller_a_missing_procedure() {
    run_with_feed(|fixture| async move {
        let mut session = fixture.open_session().await;
        session.enqueue(0, 1, 1, NOON).await;
        let mut upgrade = fixture.open_session().await;
        for batch in split_batches(FILES[0].1) {
            upgrade.run(&batch).await;
            if batch.contains("drop function if exists [changefeed].[time_ms]") {
                break;
            }
        }
        session.run("set lock_timeout 1000").await;
        // It waits for the upgrade, or on Babelfish still sees the old functions.
        if let Err(refusal) = session.try_read(0, START, 10).await {
            assert_eq!(refusal.number, 1222, "{refusal:?}");
        }
        drop(upgrade);
        session.run("set lock_timeout 120000").await;
        assert_eq!(session.read_all(0, START).await.len(), 1);
    });
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn a_default_that_calls_our_functions_stops_no_upgrade() {
    run(|fixture| async move {
        let mut session = fixture.make_feed("@serialize_writers = 1").await;
        session
            .run(
                "create table myservice.Bound (
                     a binary(16) default (changefeed.ulid(1)),
                     b binary(16) default (changefeed.[ulid:myservice.MyEvent](1)),
                     c binary(16) default (changefeed.ulid_from_time('2023-01-01')),
                     d datetime2(3) default (changefeed.ulid_time(0x00)),
                     e varchar(26) default (changefeed.ulid_text(0x00)))",
            )
            .await;
        fixture.migrate(FILES[0].1).await;
        session.run("drop table myservice.Bound").await;
    });
}
