//! A pending event whose key changes is delivered, also if its new partition has passed it.

use std::time::Duration;

use postrider_core::{Checkpoints, ErrorKind, Feed, HeldLease, PartitionId, Position, Tally};
use postrider_servers::postgres::Version;
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::copies::run_cleanly;
use crate::support::{Fixture, consumer, record};

/// Of two partitions, the first has the keys `OLD` and `OTHER`, and the second `NEW`.
const OLD: &str = "a";
const OTHER: &str = "b";
const NEW: &str = "c";

const TABLE: &str = "CREATE TABLE box (id bigserial PRIMARY KEY, key text, other text,
    topic text, type text, payload text)";

/// A sink whose second partition is at the head, while the first has two pending events.
struct Skewed {
    fixture: Fixture,
    table: &'static str,
    leases: Vec<HeldLease>,
}

impl Skewed {
    /// `add_columns` is `None` for Postrider's own outbox.
    async fn new(add_columns: Option<bool>) -> Self {
        let mut fixture = Fixture::new(Version::V15, 2).await;
        let url = fixture.database.url();
        if let Some(add) = add_columns {
            let adopt = format!("SELECT postrider.adopt_table('box', '{{}}', {add}, 'box', 2)");
            run_cleanly(&url, &format!("{TABLE}; {adopt}"));
            let config = PostgresConfig::new(&url).outbox("box").tick_interval(Duration::ZERO);
            fixture.store = PostgresStore::open(config).await.expect("open");
        }
        let table = if add_columns.is_some() { "box" } else { "postrider.outbox" };
        let mut skewed = Self { fixture, table, leases: Vec::new() };
        skewed.acquire().await;
        skewed.insert(&[OLD]);
        assert_eq!(skewed.deliver(0).await, [OLD]);
        skewed.insert(&[OLD, OTHER]);
        assert_eq!(skewed.deliver(1).await, [""; 0]);
        skewed
    }

    fn run(&self, sql: &str) -> String {
        self.fixture.database.psql(&sql.replace("{table}", self.table)).expect(sql)
    }

    fn insert(&self, keys: &[&str]) {
        let rows: Vec<_> = keys.iter().map(|key| format!("('{key}', 't', 'T', '')")).collect();
        self.run(&format!(
            "INSERT INTO {{table}} (key, topic, type, payload) VALUES {}",
            rows.join(",")
        ));
    }

    async fn acquire(&mut self) {
        self.leases.clear();
        for index in 0..2 {
            let partition = PartitionId::new(format!("{index}/2")).expect("valid");
            self.leases.push(self.fixture.acquire(&partition, "relay").await);
        }
    }

    /// Reads a partition from its checkpoint to the head, and returns the keys.
    async fn deliver(&self, index: usize) -> Vec<String> {
        let store = &self.fixture.store;
        let lease = &self.leases[index];
        let sink = consumer("sink");
        let stored = store.checkpoint(&sink, lease.partition()).await.expect("read");
        let mut at = stored.map_or(Position::START, |stored| stored.position);
        let mut keys = Vec::new();
        loop {
            let page = self.fixture.read_page(lease.partition(), &at).await;
            at = page.position;
            store.advance(lease, &sink, &at, Tally::default()).await.expect("advance");
            if page.entries.is_empty() {
                return keys;
            }
            keys.extend(page.entries.iter().map(|entry| record(entry).event.key().to_string()));
        }
    }

    /// Starts another process, which has no rows in its cache.
    async fn restart(&mut self) {
        let outbox = self.table.trim_start_matches("postrider.");
        let url = self.fixture.database.url();
        self.fixture.store = crate::copies::open(&url, outbox).await.expect("open");
    }

    /// Lets the first partition catch up, and then the second one find the moved event.
    async fn assert_moved_event_arrives(mut self) {
        self.restart().await;
        assert_eq!(self.deliver(0).await, [OTHER]);
        self.run("UPDATE postrider.rewind SET due_at = now()");
        let store = &self.fixture.store;
        let head = store.head(self.leases[1].partition()).await.expect("a tick");
        let late = store.advance(&self.leases[1], &consumer("sink"), &head, Tally::default()).await;
        assert_eq!(late.expect_err("its lease is gone").kind(), ErrorKind::Fenced);
        self.acquire().await;
        assert_eq!(self.deliver(1).await, [NEW]);
        assert_eq!(self.deliver(0).await, [OTHER], "the first event is not repeated");
        assert_eq!(self.run("SELECT count(*) FROM postrider.rewind"), "0");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_updated_key_loses_no_event() {
    for add_columns in [None, Some(true), Some(false)] {
        let skewed = Skewed::new(add_columns).await;
        let number = if add_columns.is_some() { "id" } else { "seq" };
        skewed.run(&format!("UPDATE {{table}} SET key = '{NEW}' WHERE {number} = 2"));
        skewed.assert_moved_event_arrives().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_or_a_mapping_that_changes_keys_loses_no_event() {
    let new_key = format!("CASE id WHEN 2 THEN '{NEW}' ELSE key END");
    for change in [
        format!("ALTER TABLE box ALTER key TYPE varchar(9) USING {new_key}"),
        format!(
            "UPDATE box SET other = {new_key};
            SELECT postrider.adopt_table('box', '{{\"key\": \"other\"}}', true)"
        ),
    ] {
        let skewed = Skewed::new(Some(true)).await;
        skewed.run(&change);
        skewed.assert_moved_event_arrives().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_changes_repeat_nothing() {
    for add_columns in [None, Some(false)] {
        let mut skewed = Skewed::new(add_columns).await;
        skewed.run("UPDATE {table} SET type = 'U', key = key");
        skewed.run(&format!("DELETE FROM {{table}} WHERE key = '{OTHER}'"));
        skewed.restart().await;
        // An adopted table keeps the deleted row.
        let expected = if add_columns.is_some() { &[OLD, OTHER][..] } else { &[OLD] };
        assert_eq!(skewed.deliver(0).await, expected);
        skewed.run(&format!("UPDATE {{table}} SET key = '{NEW}'"));
        skewed.restart().await;
        let whole = skewed.fixture.store.whole().expect("it has one");
        assert_eq!(skewed.fixture.read_records(&whole).await.len(), expected.len() + 1);
        assert_eq!(skewed.run("SELECT count(*) FROM postrider.rewind"), "0");
    }
}
