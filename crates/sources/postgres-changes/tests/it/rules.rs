//! Entries that protect data: which are refused, and when new ones are in force.
//!
//! Invariant: the value `secret` may reach no consumer once an entry protects it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use postrider_core::*;
use postrider_relay::{
    Delivery, Relay, RelayOptions, SinkOptions, Subscription, SubscriptionOptions, SystemClock,
};
use postrider_servers::postgres::{Options, Version};
use postrider_sink_memory::{Fault, MemorySink};
use postrider_source_postgres_changes::*;
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::support::*;

const PERSON: &str = "CREATE TABLE person (id int PRIMARY KEY, name text, password text);";
const FORBIDDEN: &str = "which the last init or reload does not allow";

async fn create(tables: &str) -> Fixture {
    Fixture::with(Options::new(Version::V15), tables).await
}

fn person() -> TableConfig {
    TableConfig::new("public.person")
}

fn all() -> TableConfig {
    TableConfig::new("public.*")
}

fn hiding(name: &str, columns: &[&str]) -> TableConfig {
    TableConfig::new(name).hide(texts(columns))
}

fn strict() -> TableConfigs {
    TableConfigs(vec![hiding("public.person", &["password"]), all()])
}

fn stream_only(tables: impl IntoIterator<Item = TableConfig>) -> ChangesConfig {
    configure(tables).snapshot(SnapshotMode::Never).hash_secret(Secret::new("k".repeat(32)))
}

/// Reads until the consumer is refused, and returns why. No row may come before that.
async fn find_refusal(consumer: &mut TestConsumer) -> String {
    let error = consumer.step_until_refused().await;
    assert_eq!(consumer.entries.front().map(parse), None);
    consumer.kill();
    error.chain()
}

impl TestConsumer {
    async fn step_until_refused(&mut self) -> Error {
        let find = async {
            loop {
                if let Err(error) = self.step().await {
                    return error;
                }
            }
        };
        tokio::time::timeout(PATIENCE, find).await.expect("a refusal")
    }
}

#[tokio::test]
async fn init_and_reload_refuse_an_entry_or_a_name_that_can_never_apply() {
    let more = r#"CREATE TABLE note (id int PRIMARY KEY, "Name" text);
        CREATE TABLE parts (id int PRIMARY KEY, card text) PARTITION BY LIST (id);
        CREATE TABLE slice PARTITION OF parts DEFAULT"#;
    let fixture = create(&[PERSON, more].concat()).await;
    let running = fixture.open(stream_only([all()])).await;
    let open = |tables| PostgresChanges::new(running.store().clone(), stream_only(tables)).unwrap();
    let hashing = || person().hash(texts(&["password"]));
    for (tables, words) in [
        (vec![person(), hiding("public.*", &["password"])], "would send column \"password\""),
        (vec![TableConfig::new("*.pe*"), all().filter("name > ''")], "meet the `filter`"),
        (vec![hiding("public.Person", &["password"]), all()], "as in \"public.person\""),
        (vec![hiding("public.\"pe*\"", &["password"]), all()], "as in \"public.person\""),
        (vec![hiding("public.persn", &["password"]), all()], "there is no table"),
        (vec![hiding("public.slice", &["card"]), all()], "can never apply to table"),
        (vec![hiding("public.slice", &["card"])], "name the partitioned table"),
        (vec![hiding("public.sl*", &["card"]), all()], "can never apply to table"),
        (vec![hiding("public.person", &["Password"])], "write \"password\""),
        (vec![hiding("public.*", &["card", "pasword"])], "write \"password\""),
        (vec![hiding("public.*", &["pwd"])], "has no column \"pwd\""),
        (vec![hiding("public.*", &["name"])], "add its spelling \"Name\""),
        (vec![person().columns(texts(&["nmae"]))], "has no column \"nmae\""),
        (vec![hashing().hide(texts(&["password"]))], "in both `hide` and `hash`"),
        (vec![hashing().columns(texts(&["name"]))], "not in `columns`"),
    ] {
        let by_reload = running.replace_tables(TableConfigs(tables.clone())).await;
        for error in [by_reload, open(tables).prepare().await].map(Result::unwrap_err) {
            assert!(error.chain().contains(words), "{words}: {}", error.chain());
        }
    }
    assert_eq!(fixture.sql.read("SELECT count(*) FROM postrider.change_setup").await, "0");
    for (tables, warnings) in [
        (vec![TableConfig::new("public.note"), hiding("public.*", &["password"])], 0),
        (vec![person().columns(texts(&["password"])), hiding("public.*", &["card"])], 0),
        (vec![person().columns(texts(&["name"])).hash(texts(&["id"]))], 0),
        (vec![hiding("public.*", &["password", "ssn"])], 1),
        (vec![hiding("public.later*", &["password"]), all()], 1),
        (vec![all(), person().topic("people")], 1),
    ] {
        let source = open(tables);
        approve_all(&source).await;
        let weaker = source.advice(&source.report().await.unwrap()).await.unwrap().weaker;
        let idle = weaker.iter().filter(|text| text.contains("has no effect so far"));
        assert_eq!(idle.count(), warnings, "{weaker:?}");
    }
}

#[tokio::test]
async fn after_init_a_relay_with_laxer_entries_waits_until_it_is_reloaded() {
    let fixture = create(PERSON).await;
    let mut consumer = fixture.start(stream_only([all()])).await;
    // More than one batch, so that the rest waits in the reader.
    fixture.sql.run("INSERT INTO person SELECT generate_series(1, 150), 'a', 'secret'").await;
    consumer.take(1).await;
    let sent = 1 + std::mem::take(&mut consumer.entries).len();
    fixture.open(stream_only(strict().0)).await.prepare().await.unwrap();
    fixture.sql.run("INSERT INTO person VALUES (151, 'a', 'secret')").await;
    for _restart in 0..2 {
        let refusal = find_refusal(&mut consumer).await;
        assert!(refusal.contains(FORBIDDEN) && refusal.contains("\"password\""), "{refusal}");
    }
    consumer.source.replace_tables(strict()).await.unwrap();
    let rest = consumer.take(151 - sent).await;
    for (id, event) in (sent + 1..).zip(rest) {
        assert_eq!(event["after"], json!({"id": id, "name": "a"}));
    }
}

#[tokio::test]
async fn a_file_that_no_init_has_seen_can_be_stricter_but_not_laxer_or_misspelt() {
    let fixture = create(&format!("{PERSON} INSERT INTO person VALUES (1, 'a', 'secret')")).await;
    let lenient = fixture.open(configure([all()])).await;
    lenient.prepare().await.unwrap();
    let misspelt = configure([hiding("public.person", &["pasword"]), all()]);
    let mut consumer = TestConsumer::new(fixture.open(misspelt).await).await;
    assert!(find_refusal(&mut consumer).await.contains("has no column \"pasword\""));

    fixture.open(configure(strict().0)).await.prepare().await.unwrap();
    consumer.source = fixture.open(configure([all()])).await;
    assert!(find_refusal(&mut consumer).await.contains(FORBIDDEN));

    let stricter = hiding("public.person", &["password", "name"]).topic("people");
    consumer.source = fixture.open(configure([stricter])).await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1}));
    assert!(!consumer.source.has_stored_tables().await.unwrap());
    let attention = consumer.list_attention().await;
    assert!(attention.iter().any(|text| text.contains("not those of the last init")));
}

#[tokio::test]
async fn a_child_is_judged_by_its_parents_entry_and_an_excluded_table_is_left_out() {
    let child = "CREATE SCHEMA old; CREATE TABLE old.guest (PRIMARY KEY (id)) INHERITS (person)";
    let fixture = create(&[PERSON, child].concat()).await;
    let entries = || [TableConfig::new("old.*"), hiding("public.person", &["password"])];
    let mut consumer = fixture.start(stream_only(entries())).await;
    let insert = |id| format!("INSERT INTO old.guest VALUES ({id}, 'a', 'secret')");
    let other = stream_only(entries().map(|entry| entry.topic("other")));
    fixture.open(other).await.prepare().await.unwrap();
    fixture.sql.run(&insert(1)).await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1, "name": "a"}));

    consumer.kill();
    fixture.sql.run(&insert(2)).await;
    let without = stream_only(entries()).exclude(texts(&["old.g*"]));
    fixture.open(without).await.prepare().await.unwrap();
    pass_changes(&fixture, &mut consumer).await;
}

#[tokio::test]
async fn a_relays_role_can_loosen_the_entries_by_a_reload() {
    let fixture = create(PERSON).await;
    let hashing = person().hash(texts(&["password"]));
    fixture.open(stream_only([hashing])).await.prepare().await.unwrap();
    let role = "CREATE ROLE relay LOGIN REPLICATION; SELECT postrider.grant_relay('relay')";
    fixture.sql.run(role).await;
    let database = PostgresConfig::new(fixture.database.url_as("relay", None));
    let store = PostgresStore::open(database.on_open(SchemaOnOpen::Require)).await.unwrap();
    let mut consumer =
        TestConsumer::new(PostgresChanges::new(store, stream_only([all()])).unwrap()).await;
    assert!(find_refusal(&mut consumer).await.contains(FORBIDDEN));
    consumer.source.set_tables(TableConfigs(vec![all()])).unwrap();
    consumer.step().await.unwrap();
    fixture.sql.run("INSERT INTO person VALUES (1, 'a', 'open')").await;
    assert_eq!(consumer.take(1).await[0]["after"]["password"], "open");
    assert!(consumer.source.has_stored_tables().await.unwrap());
}

#[tokio::test]
async fn a_column_stays_hidden_through_a_rename_before_the_first_row_and_in_a_backlog() {
    let fixture = create(PERSON).await;
    let mut consumer = fixture.start(stream_only(strict().0)).await;
    let insert = |id| format!("INSERT INTO person VALUES ({id}, 'a', 'secret');");
    fixture.sql.run(&format!("ALTER TABLE person RENAME password TO pw; {}", insert(1))).await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1, "name": "a"}));

    consumer.source.replace_tables(strict()).await.expect("an unchanged file is not refused");
    consumer.kill();
    fixture.sql.run(&format!("ALTER TABLE person RENAME pw TO password; {}", insert(2))).await;
    fixture.sql.run(&format!("ALTER TABLE person RENAME password TO pin; {}", insert(3))).await;
    let corrected = TableConfigs(vec![hiding("public.person", &["pin"])]);
    consumer.source.replace_tables(corrected).await.unwrap();
    for event in consumer.take(2).await {
        assert!(!event.to_string().contains("secret"), "{event}");
    }
}

#[tokio::test]
async fn a_table_that_is_created_again_sends_nothing_until_it_is_approved() {
    let fixture = create(PERSON).await;
    let mut consumer = fixture.start(configure([hiding("public.person", &["password"])])).await;
    let again = "DROP TABLE person; CREATE TABLE person (id int PRIMARY KEY, pw text);
        ALTER PUBLICATION postrider_outbox ADD TABLE person;
        INSERT INTO person VALUES (1, 'secret')";
    fixture.sql.run(again).await;
    pass_changes(&fixture, &mut consumer).await;
    let corrected = TableConfigs(vec![hiding("public.person", &["pw"])]);
    consumer.source.replace_tables(corrected).await.unwrap();
    approve_all(&consumer.source).await;
    while consumer.replica.is_empty() {
        consumer.take(1).await;
    }
    assert_eq!(consumer.replica["1"], json!({"id": 1}));
}

/// Reads until the checkpoint has passed all that is committed. No row may come before that.
async fn pass_changes(fixture: &Fixture, consumer: &mut TestConsumer) {
    let end = fixture.sql.read("pg_current_wal_lsn()").await;
    let place = async |consumer: &TestConsumer| {
        consumer.source.report().await.unwrap().sinks.remove(0).place
    };
    while fixture.sql.read(&format!("'{}'::pg_lsn >= '{end}'", place(consumer).await)).await
        != "true"
    {
        consumer.step().await.unwrap();
    }
    assert_eq!(consumer.entries.front().map(parse), None);
}

/// A commit that waits for a standby is in the log, and the catalog does not show it yet.
#[tokio::test]
async fn a_table_that_an_invisible_commit_has_created_again_sends_no_hidden_value() {
    let options = Options::new(Version::V15).setting("synchronous_standby_names = 'absent'");
    let fixture = Fixture::with(options.setting("synchronous_commit = local"), PERSON).await;
    let mut consumer = fixture.start(stream_only([hiding("public.person", &["password"])])).await;
    let writer = connect(&fixture.database.url()).await;
    let write = writer.run(
        "SET synchronous_commit = on; DROP TABLE person;
        CREATE TABLE person (id int PRIMARY KEY, pw text);
        ALTER PUBLICATION postrider_outbox ADD TABLE person;
        INSERT INTO person VALUES (1, 'secret')",
    );
    let read = async {
        let waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        while fixture.sql.read(&format!("SELECT count(*)::text {waiting}")).await == "0" {}
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        fixture.sql.run(&format!("SELECT pg_cancel_backend(pid) {waiting}")).await;
    };
    let pass = async {
        while fixture.sql.read("SELECT count(*) FROM pg_attribute WHERE attname = 'pw'").await
            == "0"
        {
            consumer.step().await.unwrap();
        }
    };
    tokio::join!(write, read, pass);
    pass_changes(&fixture, &mut consumer).await;
}

/// A relay has read rows for a sink that is down. Then it is reloaded, or `init` runs.
async fn check_recall(is_reloaded: bool) {
    let fixture = create(PERSON).await;
    let source = fixture.open(configure([all()])).await;
    source.prepare().await.unwrap();
    fixture.sql.run("INSERT INTO person SELECT generate_series(1, 20), 'a', 'secret'").await;
    let sink = Arc::new(MemorySink::new(Arc::new(SystemClock)));
    sink.set_outage(Some(Fault::Refuse(ErrorKind::Transient)));
    let options = RelayOptions::new(GroupName::new("g").unwrap(), RelayId::new("r").unwrap());
    let relay = Relay::builder(Arc::new(source.clone()), source.relay_store(), options);
    let name = ConsumerName::new("copy").unwrap();
    let relay = relay.sink(SinkOptions::new(name), Arc::clone(&sink) as _).build().unwrap();
    let status = relay.status();
    let stop = CancellationToken::new();
    let play = async {
        wait_for(|| status.snapshot().sinks.iter().any(|sink| sink.outstanding >= 20)).await;
        if is_reloaded {
            source.replace_tables(strict()).await.unwrap();
            sink.set_outage(None);
        } else {
            fixture.open(configure(strict().0)).await.prepare().await.unwrap();
            wait_for(|| format!("{:?}", status.snapshot()).contains(FORBIDDEN)).await;
            sink.set_outage(None);
            source.replace_tables(strict()).await.unwrap();
        }
        wait_for(|| sink.delivered() >= 20).await;
        stop.cancel();
    };
    let both = async { tokio::join!(relay.run(stop.clone()), play).0 };
    tokio::time::timeout(PATIENCE, both).await.expect("all rows came").unwrap();
    for delivery in sink.deliveries() {
        let payload = String::from_utf8_lossy(delivery.event.payload()).into_owned();
        assert!(!payload.contains("secret"), "{payload}");
    }
}

#[tokio::test]
async fn a_reload_recalls_the_events_that_wait_for_a_sink() {
    check_recall(true).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_list_or_filter_that_was_changed_by_hand_is_reported_until_init() {
    let fixture = create(PERSON).await;
    for (entry, member) in [
        (person(), "person WHERE (id > 5)"),
        (person(), "person (id, name)"),
        (person().filter("id > 0"), "person WHERE (id > 5)"),
    ] {
        let source = fixture.open(configure([entry])).await;
        let is_reported = async || {
            let advice = source.advice(&source.report().await.unwrap()).await.unwrap();
            let mut all = advice.attention.iter().chain(&advice.weaker);
            all.any(|text| text.contains("is not published as configured"))
        };
        source.prepare().await.unwrap();
        assert!(!is_reported().await, "before {member}");
        let alter = format!("ALTER PUBLICATION postrider_outbox SET TABLE {member}");
        fixture.sql.run(&alter).await;
        assert!(is_reported().await, "{member}");
    }
}

#[tokio::test]
async fn a_reload_recalls_the_batch_that_a_subscription_retries() {
    let fixture = create(&format!("{PERSON} INSERT INTO person VALUES (1, 'a', 'secret')")).await;
    let source = fixture.open(configure([all()])).await;
    source.prepare().await.unwrap();
    let name = ConsumerName::new("copy").unwrap();
    let options = SubscriptionOptions::new(name, RelayId::new("r").unwrap());
    let subscription = Subscription::new(Arc::new(source.clone()), source.relay_store(), options);
    let stop = CancellationToken::new();
    let has_refused = Arc::new(AtomicBool::new(false));
    let done = stop.clone();
    let refused = Arc::clone(&has_refused);
    let handle = move |delivery: Delivery| {
        let payload = delivery.records[0].event.payload();
        let is_clear = String::from_utf8_lossy(payload).contains("secret");
        refused.fetch_or(is_clear, Ordering::Relaxed);
        if !is_clear {
            done.cancel();
        }
        std::future::ready(if is_clear { Err(Error::transient("not now")) } else { Ok(()) })
    };
    let reload = async {
        wait_for(|| has_refused.load(Ordering::Relaxed)).await;
        source.replace_tables(strict()).await.unwrap();
    };
    let both = async { tokio::join!(subscription.run(handle, stop), reload).0 };
    tokio::time::timeout(PATIENCE, both).await.expect("the row came without it").unwrap();
}

#[tokio::test]
async fn an_init_elsewhere_recalls_the_events_that_wait_for_a_sink() {
    check_recall(false).await;
}
