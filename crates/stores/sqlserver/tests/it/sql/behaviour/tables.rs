//! The store reads a feed on the user's own table.

use std::sync::Arc;

use postrider_core::{Checkpoints, Entry, Feed, Leases, Position, Tally};
use postrider_store_sqlserver::{SqlServerStore, TableConfig};

use super::fixture::{Fixture, enqueue, run, run_with_feed};
use crate::support::{LIMIT, TTL, consumer, group, relay_id};

/// Returns `None` after checking that a database without row versions is refused.
async fn open(fixture: &Arc<Fixture>, table: TableConfig) -> Option<SqlServerStore> {
    let opened = SqlServerStore::open(fixture.configure_store(table)).await;
    if !fixture.snapshots {
        assert!(opened.expect_err("unsafe").chain().contains("READ_COMMITTED_SNAPSHOT"));
        return None;
    }
    Some(opened.expect("the store opens"))
}

async fn read_payloads(store: &SqlServerStore, after: &mut Position) -> Vec<String> {
    let shard = store.list_partitions().await.expect("listed").remove(1).id;
    let page = store.read(&shard, after, LIMIT).await.expect("a page");
    *after = page.position;
    let describe = |entry: &Entry| match entry.malformed_reason() {
        Some(reason) => reason.split(',').next().unwrap_or_default().to_owned(),
        None => String::from_utf8_lossy(entry.payload()).replace(' ', "").to_lowercase(),
    };
    page.entries.iter().map(describe).collect()
}

fn insert(shard: i32, aggregate: i64) -> String {
    enqueue(shard, aggregate, 1, "2024-01-01T00:00:00")
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn no_row_is_skipped_for_a_late_commit_a_delete_or_an_unknown_shard() {
    run_with_feed(|fixture| async move {
        let table = TableConfig::new().shards(2).key_column("aggregateid");
        let Some(store) = open(&fixture, table).await else { return };
        let mut slow = fixture.open_session().await;
        let mut fast = fixture.open_session().await;
        let mut cursor = Position::START;
        let row = |id| format!(r#"{{"aggregateid":{id},"version":1,"chosenshoesize":38}}"#);
        slow.run(&format!("begin transaction; {}", insert(1, 1))).await;
        fast.run(&insert(1, 3)).await;
        assert_eq!(read_payloads(&store, &mut cursor).await, [row(3)]);
        slow.run("commit").await;
        assert_eq!(read_payloads(&store, &mut cursor).await, [row(1)]);

        fast.run(&insert(1, 5)).await;
        fast.run("delete from myservice.MyEvent").await;
        assert_eq!(read_payloads(&store, &mut cursor).await, ["the row was deleted"]);
        assert!(read_payloads(&store, &mut cursor).await.is_empty());

        fast.run(&insert(2, 7)).await;
        let shard = store.list_partitions().await.expect("listed").remove(1).id;
        let error = store.read(&shard, &cursor, LIMIT).await.expect_err("nobody reads shard 2");
        assert!(error.chain().contains("shards = 2"), "{error}");
    });
}

#[test]
#[cfg_attr(not(sqlserver_named), ignore = "POSTRIDER_TEST_SQLSERVER names no server")]
fn serialised_rows_are_read_and_counted_and_their_checkpoints_fit_no_other_feed() {
    run(|fixture| async move {
        let mut session = fixture.open_session().await;
        session.run("create schema myservice").await;
        let create = "create table myservice.MyEvent (Shard smallint not null, \
             ULID binary(16) not null, Body nvarchar(max), primary key (Shard, ULID))";
        session.run(create).await;
        session.run("exec changefeed.setup_feed 'myservice.MyEvent', @serialize_writers = 1").await;
        for body in ["N'é'", "null", "N'b'"] {
            let write = format!(
                "begin transaction; declare @ulid binary(16);
                 exec changefeed.[lock_feed:myservice.MyEvent] 1, @ulid = @ulid output;
                 insert into myservice.MyEvent values (1, @ulid, {body}); commit"
            );
            session.run(&write).await;
        }
        let table = TableConfig::new().shards(2).key_column("Shard").payload_column("Body");
        let Some(store) = open(&fixture, table.clone()).await else { return };
        let mut cursor = Position::START;
        assert_eq!(read_payloads(&store, &mut cursor).await, ["é", "payload is missing", "b"]);
        let shard = store.list_partitions().await.expect("listed").remove(1).id;
        assert_eq!(store.head(&shard).await.expect("found"), cursor);

        let acquired = store.acquire(&group(), &shard, &relay_id("r"), TTL * 20).await;
        let Ok(postrider_core::Acquired::Held(lease)) = acquired else { panic!("no lease") };
        for (position, pending) in [(Position::START, 3), (cursor, 0)] {
            store
                .advance(&lease, &consumer("c"), &position, Tally::default())
                .await
                .expect("moved");
            assert_eq!(store.progress().await.expect("read")[0].pending, pending);
        }
        open(&fixture, table.clone()).await.expect("the same feed opens again");
        let plain = fixture.configure_store(table.clone()).table(TableConfig::new());
        let plain = SqlServerStore::open(plain).await.expect("an application may use the inbox");
        plain.partitions(&consumer("c")).await.expect_err("the schema belongs to the table");
        let other = SqlServerStore::open(fixture.configure_store(table.shards(4))).await;
        assert!(other.expect_err("more shards").to_string().contains("checkpoints of c"));
    });
}
