//! A table with integer ids, whose rows only the log keeps, repeats no event id.

use std::collections::HashSet;
use std::process::Command;
use std::time::Duration;

use postrider_core::*;
use postrider_servers::postgres::Version;
use postrider_source_postgres_wal::origin::mark_copied_checkpoints;
use postrider_source_postgres_wal::{PostgresWal, WalConfig};
use postrider_store_postgres::tables::Database;
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::support::*;
use crate::wal_support::*;

const TABLE: &str = "CREATE TABLE box (id bigserial PRIMARY KEY, key text,
        topic text DEFAULT 't', type text DEFAULT 'T', payload text DEFAULT '');
    SELECT postrider.adopt_table('box', add_columns => false)";

/// Also repairs, as `init` does.
async fn open_box(url: &str) -> PostgresStore {
    PostgresStore::open(PostgresConfig::new(url).outbox("box")).await.expect("open")
}

async fn start_sink(store: PostgresStore) -> TestConsumer {
    TestConsumer::new(PostgresWal::new(store, WalConfig::new()).expect("options"), "sink").await
}

fn insert(count: usize) -> String {
    format!("INSERT INTO box (key) SELECT 'k' FROM generate_series(1, {count})")
}

async fn take_ids(sink: &mut TestConsumer, count: usize) -> Vec<EventId> {
    let mut ids = Vec::new();
    while ids.len() < count {
        let batch = sink.next().await;
        ids.extend(batch.entries.iter().map(|entry| record(entry).event.id()));
        sink.confirm(&batch.position, batch.entries.len()).await;
    }
    ids
}

async fn wait_until_stopped(sink: &mut TestConsumer) {
    loop {
        match tokio::time::timeout(PATIENCE, sink.reader.next(LIMIT)).await.expect("it stops") {
            Ok(ReadOutcome::Batch(batch)) => assert_eq!(batch.entries.len(), 0, "ids repeat"),
            Ok(ReadOutcome::Ended(_)) => panic!("the log never ends"),
            Err(error) if error.chain().contains("would repeat earlier event ids") => return,
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sequence_that_is_set_back_stops_the_stream_until_init() {
    let cluster = Cluster::new(Version::V15).await;
    let url = cluster.database.url();
    let run = |sql: &str| cluster.database.psql(sql).expect("it runs");
    run(&format!("{TABLE}; {}", insert(1)));
    let mut sink = start_sink(open_box(&url).await).await;
    let mut ids = take_ids(&mut sink, 1).await;
    for (reset, count, is_running) in [
        ("SELECT setval('box_id_seq', 1)", 1, true),
        ("SELECT setval('box_id_seq', 1)", 9, true),
        ("ALTER SEQUENCE box_id_seq RESTART", 20, false),
    ] {
        run(&format!("{}; DELETE FROM box", insert(3)));
        ids.extend(take_ids(&mut sink, 3).await);
        let store = open_box(&url).await;
        let running = is_running.then_some(sink);
        run(&format!("{reset}; {}; DELETE FROM box", insert(count)));
        sink = match running {
            Some(sink) => sink,
            None => start_sink(store).await,
        };
        wait_until_stopped(&mut sink).await;
        open_box(&url).await;
        ids.extend(take_ids(&mut sink, count).await);
        assert_eq!(ids.iter().collect::<HashSet<_>>().len(), ids.len(), "{reset}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restored_dump_the_log_and_the_table_give_new_rows_the_same_new_ids() {
    let cluster = Cluster::new(Version::V15).await;
    let url = cluster.database.url();
    cluster.database.psql(&format!("{TABLE}; {}", insert(1))).expect("adopted");
    let mut sink = start_sink(open_box(&url).await).await;
    let mut delivered = take_ids(&mut sink, 1).await;
    let copy = cluster.server.create_database().expect("a database");
    let program = |name| Version::V15.find_program(name).expect("installed");
    let mut restore = Command::new("sh");
    restore.args(["-c", r#""$0" "$1" | "$2" -qX -v ON_ERROR_STOP=1 "$3""#]);
    restore.arg(program("pg_dump")).arg(&url).arg(program("psql")).arg(copy.url());
    assert!(restore.output().expect("started").status.success());
    cluster.database.psql(&insert(2)).expect("inserted");
    delivered.extend(take_ids(&mut sink, 2).await);
    drop(sink);

    copy.psql(&insert(1)).expect("inserted");
    let store = open_box(&copy.url()).await;
    // A relay would be fenced once, and read the checkpoint again.
    mark_copied_checkpoints(&Database(store.clone())).await.expect("marked");
    let mut sink = start_sink(store).await;
    let mut found = take_ids(&mut sink, 2).await;
    copy.psql(&insert(1)).expect("inserted");
    found.extend(take_ids(&mut sink, 1).await);
    assert_eq!(found[0], delivered[0]);
    assert!(!found[1..].iter().any(|id| delivered.contains(id)), "{found:?} {delivered:?}");
    let in_table = copy.psql("SELECT id FROM postrider.box ORDER BY seq").expect("read");
    let found: Vec<_> = found.iter().map(ToString::to_string).collect();
    assert_eq!(in_table, found.join("\n"));
}
