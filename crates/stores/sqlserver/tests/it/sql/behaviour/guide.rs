//! The guide, block by block, as a reader runs it.

use super::fixture::run;
use crate::sql::text::{GUIDE, find_sql_blocks};

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn every_block_of_the_guide_runs_in_its_order() {
    run(|fixture| async move {
        let mut session = fixture.open_session().await;
        let mut relay = false;
        for (tag, block) in find_sql_blocks(GUIDE) {
            if tag == "not-on-babelfish" && fixture.is_babelfish() {
                continue;
            }
            if tag == "relay" && !relay {
                fixture.migrate_relay().await;
                relay = true;
            }
            session.run(&block).await;
        }
        let read = "select count(*) from changefeed.[feed:myservice.MyEvent]";
        assert_eq!(session.query_number(read).await, 1, "two were read, and the old one pruned");
        for (feed, rows) in [("outbox:myservice.Payment", 1), ("feed:myservice.Payment", 2)] {
            let count = format!("select count(*) from changefeed.[{feed}]");
            assert_eq!(
                session.query_number(&count).await,
                rows,
                "lock_feed moved one old row: {feed}"
            );
        }
        let several = "insert into myservice.MyEvent (AggregateID, Version, ChosenShoeSize) \
            values (2000, 1, 38), (2000, 3, 38), (2000, 2, 38)";
        session.run(several).await;
        let in_place = "select count(*) from (select Version, row_number() over (order by \
            order_sequence) as place from changefeed.[outbox:myservice.MyEvent] \
            where AggregateID = 2000) as o where Version = place";
        assert_eq!(session.query_number(in_place).await, 3, "the trigger keeps the order");
        let outbox = "select count(*) from changefeed.[outbox] ";
        let feed = "select count(*) from changefeed.[feed:outbox]";
        assert_eq!(session.query_number(outbox).await + session.query_number(feed).await, 1);
        session.run("revoke select, insert on myservice.MyEvent from myservice_app").await;
        session.run("drop role myservice_app").await;
    });
}
