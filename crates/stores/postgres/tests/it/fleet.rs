//! What a fleet asks of PostgreSQL: work in a sleeping member, activity, and the list of members.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use postrider_adapter::{FoundWork, ServerWatch, SourceAdapter, WorkFinder};
use postrider_core::{
    Action, Checkpoints, Control, ErrorKind, Feed, RelayStore, Retention, RetentionPolicy, Tally,
};
use postrider_servers::pgbouncer::PgBouncer;
use postrider_servers::postgres::Version;
use postrider_servers::wait::Wait;
use postrider_settings::{Lookup, Place, Reader, Section, Settings};
use postrider_store_postgres::PostgresConfig;
use postrider_store_postgres::kind::FeedKind;

use crate::copies::{dump, open, run_cleanly};
use crate::roles::{Role, grant};
use crate::support::{Fixture, consumer, create_database, event, on_both_versions, p, query_value};

on_both_versions! {
    a_relays_role_finds_every_event_and_writes_nothing
    letters_retention_and_due_events_are_work
    an_adopted_table_sleeps_too
    a_write_changes_the_mark_and_nothing_stays_connected_to_the_member
}

fn read_section(url: &str, more: &str) -> Section {
    let text = format!("url = {url:?}\n{more}");
    let mut reader = Reader::new(&text, Path::new("test.toml"), Lookup::Resolve);
    let table = reader.parse().expect("valid TOML");
    reader.read_section("source", Place::START, &table, PostgresConfig::keys())
}

fn prepare(url: &str, more: &str) -> Arc<dyn WorkFinder> {
    FeedKind.prepare_sleep(&read_section(url, more)).expect("valid").expect("it can sleep")
}

async fn find(finder: &Arc<dyn WorkFinder>) -> FoundWork {
    let found = finder.find_work(&[consumer("sink")], Some(Duration::ZERO)).await;
    found.expect("an answer").expect("usable tables")
}

/// Expects work, does what a relay would do, and then expects none.
async fn catch_up(fixture: &Fixture, finder: &Arc<dyn WorkFinder>) {
    assert_eq!(find(finder).await.pending, [(consumer("sink"), p(0, 1))]);
    let head = fixture.store.head(&p(0, 1)).await.expect("a tick");
    assert!(find(finder).await.can_deliver());
    let lease = fixture.acquire(&p(0, 1), "relay").await;
    fixture.store.advance(&lease, &consumer("sink"), &head, Tally::default()).await.expect("moved");
    assert!(!find(finder).await.can_deliver());
}

async fn a_relays_role_finds_every_event_and_writes_nothing(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let role = Role::new(&fixture.database, "_relay");
    grant(&fixture.database, "grant_relay", &role.name);
    let finder = prepare(&role.url(), "");
    let writer = fixture.connect().await;
    // After a month, no interval keeps the function from trying to make a tick.
    let age = "UPDATE postrider.outbox_tick
        SET stamp = stamp - (3000000000 << 16), own = pg_current_xact_id()";
    writer.batch_execute(age).await.expect("aged");
    catch_up(&fixture, &finder).await;

    writer.batch_execute("BEGIN; SELECT postrider.append('k', 't', 'T', '')").await.expect("open");
    assert!(find(&finder).await.can_deliver());
    assert_eq!(query_value::<i64>(&writer, "SELECT count(*) FROM postrider.outbox_tick").await, 1);
    catch_up(&fixture, &finder).await;
    writer.batch_execute("COMMIT").await.expect("a late commit");
    catch_up(&fixture, &finder).await;

    fixture.store.raise_partitions(2).await.expect("raised");
    assert!(find(&finder).await.can_deliver());
    let [actor, verb, detail, reason] = ["operator", "pause", "", ""].map(str::to_owned);
    let action = Action { actor, verb, detail, reason };
    let pause = [Control::Pause { sink: consumer("sink"), partition: None }];
    let store = RelayStore::from(std::sync::Arc::new(fixture.store.clone()));
    store.record(&action, &|_| false, &pause).await.expect("paused");
    let found = find(&finder).await;
    assert_eq!((found.can_deliver(), found.history), (false, 1));
}

async fn letters_retention_and_due_events_are_work(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let finder = prepare(&fixture.database.url(), "");
    let client = fixture.connect().await;
    let after = async |sql: &str| {
        client.batch_execute(&format!("SET search_path = postrider; {sql}")).await.expect(sql);
        find(&finder).await
    };
    fixture.append(vec![event("k", "1")]).await;
    assert!(!find(&finder).await.can_prune);
    catch_up(&fixture, &finder).await;
    assert!(find(&finder).await.can_prune);
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 100, dry_run: false };
    fixture.store.prune(None, &policy).await.expect("pruned");
    assert_eq!(find(&finder).await, FoundWork::default());
    let expired = "INSERT INTO document VALUES (DEFAULT, 'p', 'i', 't', '', 1, false, 1, 'epoch')";
    assert!(after(expired).await.can_prune);

    let park = "INSERT INTO dead_letter
        (outbox, consumer, partition, position, state, reason, attempts, appended_ms, key, payload)
        SELECT 'outbox', 'sink', '0/1', s::bytea, s, '', 1, 0, 'k', ''
        FROM unnest(ARRAY['parked', 'waiting']) AS s";
    let found = after(park).await;
    assert_eq!((found.can_deliver(), found.parked), (false, 2));
    assert!(after("UPDATE dead_letter SET state = 'skipped' WHERE number = 1").await.can_deliver());
    assert!(after("UPDATE dead_letter SET state = 'requeued'").await.can_deliver());

    let later = "DELETE FROM dead_letter;
        INSERT INTO outbox_later (not_before, id, key, topic, type, content_type, payload)
        VALUES (now() + '1 hour', uuid7(), 'k', 't', 'T', 'a/b', '')";
    let found = after(later).await;
    assert!(!found.can_deliver() && found.next_due_in > Some(Duration::from_secs(3_000)));
    assert!(after("UPDATE outbox_later SET not_before = 'epoch'").await.can_deliver());
}

async fn an_adopted_table_sleeps_too(version: Version) {
    let mut fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    let url = fixture.database.url();
    for (name, how) in [("a", "add_columns => true"), ("b", r#"'{"number": "number"}', false"#)] {
        let adopt = format!(
            "CREATE TABLE {name} (number bigserial PRIMARY KEY, id uuid DEFAULT gen_random_uuid(),
                aggregatetype text, aggregateid text, type text, payload jsonb);
            SELECT postrider.adopt_table('public.{name}', {how}, partitions => 1)"
        );
        client.batch_execute(&adopt).await.expect("adopted");
        fixture.store = open(&url, name).await.expect("opened");
        let role = Role::new(&fixture.database, name);
        grant(&fixture.database, "grant_relay", &role.name);
        let finder = prepare(&role.url(), &format!("outbox = {name:?}"));
        catch_up(&fixture, &finder).await;
        let insert = format!("INSERT INTO {name} VALUES (DEFAULT, DEFAULT, 't', 'k', 'T', '1')");
        client.batch_execute(&insert).await.expect("inserted");
        catch_up(&fixture, &finder).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_tables_and_a_restored_dump_need_a_relay() {
    let fixture = Fixture::new(Version::V15, 1).await;
    fixture.append(vec![event("k", "1")]).await;
    catch_up(&fixture, &prepare(&fixture.database.url(), "")).await;
    let database = create_database(Version::V15).await;
    let finder = prepare(&database.url(), "");
    assert_eq!(finder.find_work(&[], None).await.unwrap(), None);
    run_cleanly(&database.url(), &dump(&fixture.database.url(), &[]));
    let store = open(&database.url(), "outbox").await.unwrap();
    catch_up(&Fixture { database, store }, &finder).await;
}

async fn expect_new_mark(fixture: &Fixture, watch: &mut dyn ServerWatch) {
    // Nothing else changes the mark of a new database.
    let database = create_database(fixture.database.version()).await;
    let names = [database.name(), "no such database"];
    let before = watch.read_marks(&names).await.expect("marks");
    assert!(matches!(before[..], [Some(_), None]), "{before:?}");
    for _ in 0..3 {
        prepare(&database.url(), "").find_work(&[], None).await.expect("checked");
    }
    assert_eq!(watch.read_marks(&names).await.expect("marks"), before);
    database.psql("SELECT 1 AS n INTO t").expect("written");
    let wait = Wait::new("the mark changes", Duration::from_secs(30));
    while watch.read_marks(&names).await.expect("marks") == before {
        wait.pause_async().await.expect("in time");
    }
}

async fn a_write_changes_the_mark_and_nothing_stays_connected_to_the_member(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let finder = prepare(&fixture.database.url(), "");
    let mut watch = finder.watch_server();
    expect_new_mark(&fixture, &mut *watch).await;
    catch_up(&fixture, &finder).await;
    let Fixture { database, store } = fixture;
    drop(store);
    // The server refuses this if another session stays in the template.
    let copy = format!("CREATE DATABASE {0}_2 TEMPLATE {0}", database.name());
    database.psql(&copy).expect("no session is left");
    database.psql(&format!("DROP DATABASE {}_2", database.name())).expect("dropped");

    let untracked = prepare(&format!("{}?options=-ctrack_counts%3Doff", database.url()), "");
    assert_eq!(
        untracked.watch_server().read_marks(&[database.name()]).await.expect("read"),
        [None]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pooler_needs_neither_the_database_postgres_nor_our_isolation_level() {
    let fixture = Fixture::new(Version::V18, 1).await;
    let name = fixture.database.name();
    let level = format!("ALTER DATABASE {name} SET default_transaction_isolation = serializable");
    fixture.database.psql(&level).unwrap();
    let upstream = fixture.database.url();
    let port = upstream.parse::<tokio_postgres::Config>().unwrap().get_ports()[0];
    let refused = format!("postgres = host=127.0.0.1 port={port} user=postgres dbname=missing");
    let pooler = PgBouncer::start(&upstream, &["[databases]", &refused]).unwrap();
    let finder = prepare(&pooler.url(name), "");
    catch_up(&fixture, &finder).await;
    expect_new_mark(&fixture, &mut *finder.watch_server()).await;
}

#[tokio::test]
async fn the_query_for_members_gives_texts_and_only_reads() {
    let database = create_database(Version::V18).await;
    let tables = "CREATE TYPE plan AS ENUM ('gold'); CREATE TABLE t (m text, plan plan, n serial);
        INSERT INTO t VALUES ('a\"', 'gold'), ('b', NULL)";
    database.psql(tables).unwrap();
    let section = read_section(&database.url(), "");
    let found = FeedKind.query_members(&section, "TABLE t ORDER BY n; -- all;\n").await.unwrap();
    assert_eq!(found.rows[0], ["a\"", "gold", "1"].map(|text| Some(text.to_owned())));
    assert_eq!(found.rows[1][1], None);
    let none = FeedKind.query_members(&section, "TABLE t LIMIT 0 -- none").await.unwrap();
    assert!(none.rows.is_empty() && none.columns == ["m", "plan", "n"]);
    for sql in [
        "DELETE FROM t RETURNING m",
        "SELECT nextval('t_n_seq')",
        "SELECT 1; DELETE FROM t",
        "SELECT generate_series(1, 1000000000)",
        "TABLE missing",
    ] {
        let error = FeedKind.query_members(&section, sql).await.err().expect(sql);
        assert_eq!((error.kind(), error.code()), (ErrorKind::Permanent, None), "{sql}");
    }
    let hasty = read_section(&database.url(), "statement_timeout = '100ms'");
    assert!(FeedKind.query_members(&hasty, "SELECT pg_sleep(20)").await.is_err());
}
