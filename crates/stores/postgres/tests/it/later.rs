//! Events for later: the forms in SQL, locks, rights and copies. The shared suite has the rest.

use std::time::Duration;

use postrider_app::Outbox;
use postrider_core::*;
use postrider_servers::postgres::Version;
use postrider_store_postgres::tables::Removal;
use postrider_store_postgres::{PayloadType, PostgresConfig};

use crate::copies::{dump, open, run_cleanly};
use crate::roles::{Role, assert_denied, grant};
use crate::support::*;

on_both_versions! {
    every_form_keeps_its_time_and_a_bad_time_is_refused
    a_held_key_or_an_open_cancel_delays_only_its_own_key
}

const MOVED: &str = "SELECT concat(string_agg(type, ' ' ORDER BY seq)) FROM postrider.outbox";
const ID: &str = "018f0000-0000-4000-8000-00000000000a";

/// Appends an event that is long due. Its type is `name`, and its key the first letter of that.
fn append_due(name: &str) -> String {
    format!("SELECT postrider.append_at('2020-01-01Z', left('{name}', 1), 't', '{name}', '');")
}

async fn every_form_keeps_its_time_and_a_bad_time_is_refused(version: Version) {
    let payload = if version == Version::V15 { PayloadType::Json } else { PayloadType::Bytea };
    let fixture = Fixture::with(version, |options| options.payload(payload)).await;
    let many = |time: &str| {
        let event = r#""key":"k","topic":"t","type":"T","base64":"MQ==""#;
        format!("outbox_append_many('[{{{event},\"not_before\":{time}}},{{{event}}}]')")
    };
    for (call, immediate) in [
        ("append_at('2100-01-01Z', 'k', 't', 'T', '1')", ""),
        ("append_at('2100-01-01Z', 7, 't', 'T', '1'::bytea, headers => '{}')", ""),
        ("append_at('2100-01-01Z', 7, 't', 'T', '1'::jsonb, headers => '{}'::jsonb)", ""),
        ("outbox_append_json_at('2100-01-01Z', gen_random_uuid(), 't', 'T', '1', '{}')", ""),
        (&many("\"2100-01-01T02:00:00+02:00\""), "1|\n"),
    ] {
        let seen = fixture.database.psql(&format!(
            "BEGIN; DO $$ BEGIN PERFORM postrider.{call}; END $$; SELECT encode(payload, 'escape'),
                not_before = '2100-01-01Z' FROM postrider.appended(); ROLLBACK"
        ));
        assert_eq!(seen.expect(call), format!("{immediate}1|t"));
    }
    let times = ["\"tomorrow\"", "\"2100-01-01T00:00:00\"", "\"2100-02-30T00:00:00Z\"", "7", "{}"];
    let others = [
        "append_at(NULL, 'k', 't', 'T', '1')",
        "append_at('infinity', 'k', 't', 'T', '1')",
        "append_at(now(), 'k', 't', 'T', '1', on_duplicate => 'skip')",
        "cancel('7')",
        "cancel(NULL)",
    ];
    for call in times.map(many).into_iter().chain(others.map(str::to_owned)) {
        let error = fixture.database.psql(&format!("SELECT postrider.{call}")).expect_err(&call);
        assert!(error.to_string().contains("[append.invalid]"), "{call}: {error}");
    }
}

async fn a_held_key_or_an_open_cancel_delays_only_its_own_key(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    let writer = fixture.connect().await;
    let spill = "count(postrider.append(n, 't', 'T', '')) FROM generate_series(1, 1500) AS n;
        SELECT postrider.outbox_lock_keys('{a}')";
    for (hold, meanwhile, finally) in [
        ("postrider.outbox_lock_keys('{a}')", "b1", "b1 a1 a2 a3"),
        (
            "postrider.cancel(id) FROM postrider.outbox_later WHERE type = 'a2'",
            "a1 b1",
            "a1 b1 a2 a3",
        ),
        (spill, "b1", "b1 a1 a2 a3"),
        ("postrider.outbox_lock_all()", "", "a1 a2 a3 b1"),
    ] {
        let fill = ["a1", "a2", "a3", "b1"].map(append_due).concat();
        client.batch_execute(&(fill + "DELETE FROM postrider.outbox")).await.expect("appended");
        writer.batch_execute(&format!("BEGIN; SELECT {hold}")).await.expect(hold);
        for expected in [meanwhile, finally] {
            while fixture.store.move_due(2).await.expect("moved").events > 0 {}
            assert_eq!(query_value::<String>(&client, MOVED).await, expected, "{hold}");
            writer.batch_execute("ROLLBACK").await.expect("rolled back");
        }
    }
}

#[tokio::test]
async fn a_key_that_is_never_free_gets_its_due_event() {
    let fixture = Fixture::new(Version::V15, 1).await;
    fixture.database.psql(&append_due("a1")).expect("appended");
    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..3 {
        let writer = fixture.connect().await;
        let hold = "SELECT postrider.outbox_lock_keys('{a}'), pg_sleep(0.03)";
        writers.spawn(async move { while writer.batch_execute(hold).await.is_ok() {} });
    }
    wait_for_lock_waiter(&fixture.connect().await).await;
    let moving = async { while fixture.store.move_due(9).await.expect("moved").events == 0 {} };
    tokio::time::timeout(TTL, moving).await.expect("the move gets its turn");
}

#[tokio::test]
async fn roles_from_before_the_upgrade_cancel_their_own_events_and_move_them() {
    let database = create_database(Version::V15).await;
    database.psql(crate::upgrade::VERSION_12).expect("the old schema");
    let [writer, other, relay] = ["_w", "_o", "_r"].map(|name| Role::new(&database, name));
    grant(&database, "grant_writer", &writer.name);
    grant(&database, "grant_writer", &other.name);
    grant(&database, "grant_relay", &relay.name);
    crate::copies::init(&database.url(), "outbox").await;
    let outbox = Outbox::new();
    let due = builder("k").not_before(Timestamp::from_millis(1)).build().expect("valid");
    let mut client = writer.connect().await;
    let tx = client.transaction().await.expect("begun");
    let ids = outbox.append(&tx, &[due.clone(), event("k", "1"), due]).await.expect("appended");
    assert!(outbox.cancel(&tx, ids[0]).await.expect("cancelled"));
    tx.commit().await.expect("committed");
    assert_denied(&client, &["TABLE postrider.outbox_later"]).await;

    let mut client = other.connect().await;
    let tx = client.transaction().await.expect("begun");
    let refusal = outbox.cancel(&tx, ids[2]).await.expect_err("not its event");
    assert!(refusal.chain().contains("shared_ids"), "{refusal}");
    tx.rollback().await.expect("rolled back");

    let store = open(&relay.url(), "outbox").await.expect("opened");
    assert_eq!(store.count_later().await.expect("counted").waiting, 1);
    assert_eq!(store.move_due(9).await.expect("moved"), Moved { events: 1, next_due_in: None });
    assert_eq!(store.reserve_rate(&consumer("c"), TTL, TTL).await.expect("reserved"), Some(TTL));
}

#[tokio::test]
async fn a_copy_without_sequences_moves_nothing_until_it_is_whole_and_keeps_the_order() {
    let fixture = Fixture::new(Version::V15, 1).await;
    let url = fixture.database.url();
    run_cleanly(&url, &["a1", "a2", "a3"].map(append_due).concat());
    fixture.store.move_due(1).await.expect("moved");
    let copy = create_database(Version::V15).await;
    let rows = dump(&url, &["--section=pre-data", "--section=data"]);
    run_cleanly(&copy.url(), &rows.replace("\nSELECT pg_catalog.setval", "\n--"));
    assert_eq!(copy.psql("SELECT moved FROM postrider.outbox_move_due()").expect("called"), "0");
    run_cleanly(&copy.url(), &(dump(&url, &["--section=post-data"]) + &append_due("a4")));
    let store = open(&copy.url(), "outbox").await.expect("opened");
    while store.move_due(9).await.expect("moved").events > 0 {}
    let records = Fixture { database: copy, store }.read_records(&p(0, 1)).await;
    let types = Vec::from_iter(records.iter().map(|record| record.event.event_type().as_str()));
    assert_eq!(types, ["a1", "a2", "a3", "a4"]);
}

#[tokio::test]
async fn retention_keeps_a_waiting_id_and_only_a_forced_removal_loses_the_event() {
    let fixture = Fixture::new(Version::V15, 1).await;
    let append =
        format!("SELECT postrider.append_at('2020-01-01Z', 1, 't', 'T', '', id => '{ID}')");
    fixture.database.psql(&append).expect("appended");
    tokio::time::sleep(Duration::from_millis(2)).await;
    fixture.append(vec![event("k", "1")]).await;
    let head = fixture.store.head(&p(0, 1)).await.expect("a head");
    let lease = fixture.acquire(&p(0, 1), "relay").await;
    fixture.store.advance(&lease, &consumer("c"), &head, Tally::default()).await.expect("passed");
    let prune = "SELECT seq FROM postrider.outbox_prune(0, 100)";
    assert_eq!(fixture.database.psql(prune).expect("pruned"), "1");
    let refusal = fixture.database.psql(&append).expect_err("the id is taken");
    assert!(refusal.to_string().contains("[append.duplicate]"), "{refusal}");

    let removal = Removal::new(&PostgresConfig::new(fixture.database.url()), "", "");
    let refusal = removal.run(Some(1)).await.expect_err("an event waits");
    assert!(refusal.to_string().contains("waiting for later"), "{refusal}");
    removal.run(None).await.expect("forced");
    assert_eq!(fixture.database.psql("SELECT to_regnamespace('postrider')").expect("read"), "");
}

/// The session makes its plans while the table is empty.
#[tokio::test]
async fn a_move_and_a_cancel_read_no_other_waiting_event() {
    let fixture = Fixture::new(Version::V15, 1).await;
    let round = append_due("a1")
        + "SELECT postrider.outbox_move_due(), postrider.cancel(gen_random_uuid());";
    let seen = fixture.database.psql(&format!(
        "BEGIN; ANALYZE postrider.outbox_later; {}
        INSERT INTO postrider.outbox_later (not_before, id, key, topic, type, content_type, payload)
        SELECT '2100-01-01Z', gen_random_uuid(), n, 't', 'T', 'c', ''
        FROM generate_series(1, 10500) AS n; {round}
        SELECT sum(pg_stat_get_xact_tuples_returned(oid)) < 1000 FROM pg_class
        WHERE relname LIKE 'outbox_later%'; COMMIT; ANALYZE postrider.outbox_later",
        round.repeat(7)
    ));
    assert_eq!(seen.expect("it runs").lines().last(), Some("t"));
    assert!(fixture.store.count_later().await.expect("counted").waiting >= 10_500);
}

#[tokio::test]
async fn an_event_for_the_latest_time_is_found_and_cancelled_once() {
    let fixture = Fixture::new(Version::V18, 1).await;
    let mut client = fixture.connect().await;
    let time = Timestamp::from_millis(limits::MAX_NOT_BEFORE_MS);
    let events = [builder("k").not_before(time).build().expect("valid"), event("k", "1")];
    for count in [1, 2] {
        let id = fixture.append(events[..count].to_vec()).await[0];
        let found = fixture.store.find_later(id).await.expect("read");
        assert_eq!(found.map(|event| event.not_before), Some(time));
        let tx = client.transaction().await.expect("begun");
        for expected in [true, false] {
            assert_eq!(Outbox::new().cancel(&tx, id).await.expect("answered"), expected);
        }
        tx.commit().await.expect("committed");
    }
    assert_eq!(payloads(&fixture.read_records(&p(0, 1)).await), ["1"]);
}
