//! An upgrade changes no key's text, whichever session reads or writes the table.

use postrider_core::{Acquired, Checkpoints, Feed, Leases, PartitionId, Tally};
use postrider_servers::postgres::{Database, Version};
use postrider_store_postgres::{PostgresConfig, PostgresStore, schema_sql};
use tokio_postgres::Client;

use crate::roles::{Role, grant};
use crate::support::{
    Follower, TTL, consumer, create_database, group, on_both_versions, open_session, query_value,
    record, relay_id,
};
use crate::upgrade::VERSION_12;

on_both_versions! {
    every_reader_of_an_adopted_table_keeps_its_keys_and_partitions
    a_changed_setting_makes_the_relay_read_pending_events_again
    a_fed_table_keeps_the_keys_of_its_writers
    rows_with_odd_headers_stay_events
    a_key_that_follows_the_search_path_stops_the_upgrade
}

/// The text of its key depends on every setting below.
const TABLE: &str = r"CREATE TYPE mixed AS (at timestamptz, day date, span interval, ratio float8,
        bytes bytea, price money);
    CREATE TABLE box (id serial PRIMARY KEY, topic text DEFAULT 't', type text DEFAULT 'T',
        payload text DEFAULT '', key mixed, headers json);
    INSERT INTO box (key) SELECT ROW(timestamptz '2026-01-01 12:00+00' + n * interval '1h',
        date '2026-01-02', interval '1 day 2h', 1 / 3::float8, bytea '\x6100', 1::money)::mixed
    FROM generate_series(1, 40) AS n";
const SETTINGS: [&str; 5] = [
    "timezone = 'Europe/Berlin'",
    "datestyle = 'German'",
    "intervalstyle = 'iso_8601'",
    "extra_float_digits = -10",
    "bytea_output = 'escape'",
];
const ADOPT: &str = "SELECT postrider.adopt_table('box', add_columns => true),
    postrider.adopt_table('box', outbox => 'numbered', add_columns => false)";

async fn run(client: &Client, sql: &str) {
    client.batch_execute(sql).await.expect(sql);
}

/// Creates version 12 and the table, in a database with unusual settings.
async fn create_version_12(version: Version) -> (Database, Client) {
    let database = create_database(version).await;
    let alter =
        SETTINGS.map(|setting| format!("ALTER DATABASE {} SET {setting};", database.name()));
    database.psql(&alter.concat()).expect("settings");
    let client = open_session(&database.url()).await;
    run(&client, VERSION_12).await;
    run(&client, TABLE).await;
    (database, client)
}

async fn open(database: &Database, outbox: &str) -> PostgresStore {
    let options = PostgresConfig::new(database.url()).outbox(outbox);
    PostgresStore::open(options.tick_interval(std::time::Duration::ZERO)).await.expect("open")
}

/// Lists the partition and the key of each event.
async fn list_keys(client: &Client, outbox: &str) -> Vec<String> {
    run(client, &format!("SELECT postrider.tick('{outbox}', 0)")).await;
    let sql = format!(
        "SELECT ARRAY(SELECT p || ' ' || key FROM generate_series(0, 7) AS p,
            postrider.read_feed('{outbox}', p, NULL) WHERE id IS NOT NULL ORDER BY p, position)"
    );
    query_value(client, &sql).await
}

async fn every_reader_of_an_adopted_table_keeps_its_keys_and_partitions(version: Version) {
    let (database, admin) = create_version_12(version).await;
    run(&admin, ADOPT).await;
    let role = Role::new(&database, "_reader");
    grant(&database, "grant_reader", &role.name);
    run(&admin, &format!("ALTER ROLE {} SET timezone = 'Asia/Tokyo'", role.name)).await;
    let by_client = open_session(&database.url()).await;
    run(&by_client, "SET timezone = 'America/Lima'; SET datestyle = 'SQL'").await;
    let readers = [&admin, &role.connect().await, &by_client];
    let read_all = async || {
        let mut found = Vec::new();
        for reader in readers {
            found.push(list_keys(reader, "box").await);
            found.push(list_keys(reader, "numbered").await);
        }
        found
    };
    let before = read_all().await;
    assert!(before.iter().all(|keys| keys.len() == 40), "{before:?}");
    assert!(before[0] != before[2] && before[0] != before[4]);

    // The printed script creates a schema, and leaves one that exists as it is.
    let script = schema_sql(&PostgresConfig::new(database.url()));
    open_session(&database.url()).await.batch_execute(&script).await.expect_err("it exists");
    let store = open(&database, "box").await;
    assert_eq!(read_all().await, before);
    run(&admin, ADOPT).await;
    assert_eq!(read_all().await, before);
    let entries = Follower::new(store).read_entries().await.expect("read");
    let keys = entries.iter().map(|entry| record(entry).event.key().as_str());
    assert!(keys.eq(before[0].iter().map(|line| &line[2..])));

    // Programs of version 19 would read the log in UTC.
    let oldest = "SELECT compatible_from FROM postrider.compatibility WHERE version = 20";
    assert_eq!(query_value::<i32>(&admin, oldest).await, 20);
    run(&admin, "SELECT postrider.release_table('box')").await;
    run(&admin, ADOPT).await;
    let fixed = list_keys(&admin, "box").await;
    assert_eq!(list_keys(&by_client, "box").await, fixed);
    assert!(fixed.iter().all(|key| key.contains("+00\",2026-01-02,")), "{fixed:?}");
}

async fn a_changed_setting_makes_the_relay_read_pending_events_again(version: Version) {
    let (database, admin) = create_version_12(version).await;
    run(&admin, ADOPT).await;
    let store = open(&database, "box").await;
    let partition = PartitionId::numbered(0, 8);
    let acquired = store.acquire(&group(), &partition, &relay_id("relay"), TTL).await;
    let Ok(Acquired::Held(lease)) = acquired else { panic!("not granted: {acquired:?}") };
    let head = store.head(&partition).await.expect("a tick");
    store.advance(&lease, &consumer("sink"), &head, Tally::default()).await.expect("advance");
    run(&admin, "INSERT INTO box (key) SELECT key FROM box").await;
    let rewinds = "SELECT EXISTS (SELECT FROM postrider.rewind)";
    list_keys(&admin, "box").await;
    assert!(!query_value::<bool>(&admin, rewinds).await);
    run(&admin, "SET timezone = 'Asia/Tokyo'").await;
    list_keys(&admin, "box").await;
    assert!(query_value::<bool>(&admin, rewinds).await);
}

async fn a_fed_table_keeps_the_keys_of_its_writers(version: Version) {
    let (database, admin) = create_version_12(version).await;
    let setup = "SELECT postrider.setup_feed('box', '{key}', events => '{updated}')";
    run(&admin, setup).await;
    run(&admin, "SET timezone = 'Asia/Tokyo'").await;
    let write = async || {
        run(&admin, "UPDATE box SET payload = '' WHERE id = 1").await;
        query_value::<String>(
            &admin,
            "SELECT key::text FROM postrider.outbox ORDER BY -seq LIMIT 1",
        )
        .await
    };
    let before = write().await;
    assert!(before.contains("+09:00"), "{before}");

    let store = open(&database, "outbox").await;
    assert_eq!(store.warnings().await.expect("warnings"), [""; 0]);
    assert_eq!(write().await, before);
    // Also after a time without any trigger.
    run(&admin, &format!("{}; {setup}", setup.replace("updated", ""))).await;
    assert_eq!(write().await, before);
    assert_eq!(query_value::<i64>(&admin, "SELECT count(*) FROM postrider.outbox").await, 3);

    run(&admin, &format!("SELECT postrider.teardown_feed('box'); {setup}")).await;
    assert!(write().await.contains("+00:00"));
}

async fn rows_with_odd_headers_stay_events(version: Version) {
    let (database, admin) = create_version_12(version).await;
    let rows = r#"DELETE FROM box WHERE id > 2;
        UPDATE box SET headers = '{"z":0,"Ab":1,"ab":2}' WHERE id = 1;
        UPDATE box SET headers = '["x"]' WHERE id = 2"#;
    run(&admin, &format!("{rows}; {ADOPT}")).await;
    let store = open(&database, "box").await;
    run(&admin, ADOPT).await;
    let entries = Follower::new(store).read_entries().await.expect("read");
    let headers = entries.iter().map(|entry| Vec::from_iter(record(entry).event.headers().iter()));
    let mut headers = Vec::from_iter(headers);
    headers.sort();
    assert_eq!(headers, [vec![], vec![("z", "0"), ("Ab", "2")]]);
}

async fn a_key_that_follows_the_search_path_stops_the_upgrade(version: Version) {
    let (database, admin) = create_version_12(version).await;
    let adopt = r#"SELECT postrider.adopt_table('box', '{"key": "kind"}', true)"#;
    run(&admin, &format!("ALTER TABLE box ADD kind regclass DEFAULT 'box'; {adopt}")).await;
    let before = list_keys(&admin, "box").await;
    let refused = PostgresStore::open(PostgresConfig::new(database.url())).await;
    let error = refused.expect_err("refused").chain();
    assert!(error.contains("column kind of public.box has type regclass"), "{error}");
    assert!(error.contains("Add a text column"), "{error}");

    run(&admin, "ALTER TABLE box ADD name text DEFAULT 'box'").await;
    run(&admin, &adopt.replace("kind", "name")).await;
    open(&database, "box").await;
    assert_eq!(list_keys(&admin, "box").await, before);
}
