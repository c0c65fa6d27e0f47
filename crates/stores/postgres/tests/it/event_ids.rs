//! An adopted table with integer ids never gives a new event the id of an earlier one.

use std::collections::HashSet;

use postrider_core::{EventId, Feed, Position, Result};
use postrider_servers::postgres::{Options, Version};

use crate::copies::{dump, init, run_cleanly};
use crate::support::{LIMIT, create_database, open_session, record, wait_for_lock_waiter};

const TABLE: &str = "CREATE TABLE box (id bigserial PRIMARY KEY, key text DEFAULT 'k',
    topic text DEFAULT 't', type text DEFAULT 'T', payload text DEFAULT '')";
const MARK_AS_VERSION_20: &str =
    "UPDATE postrider.id_mark SET horizon = NULL, own = pg_current_xact_id()";

async fn adopt(url: &str, add_columns: bool) {
    init(url, "outbox").await;
    let adopt = format!("SELECT postrider.adopt_table('box', add_columns => {add_columns})");
    run_cleanly(url, &format!("{TABLE}; {adopt}"));
}

fn insert(url: &str, count: u32) {
    run_cleanly(url, &format!("INSERT INTO box (key) SELECT 'k' FROM generate_series(1, {count})"));
}

/// Reads all ids as a relay does, which repairs nothing.
async fn read_ids(url: &str) -> Result<Vec<EventId>> {
    let store = crate::copies::open(url, "box").await?;
    let whole = store.whole().expect("it has one");
    store.head(&whole).await?;
    let page = store.read(&whole, &Position::START, LIMIT).await?;
    Ok(page.entries.iter().map(|entry| record(entry).event.id()).collect())
}

#[track_caller]
fn assert_distinct(ids: &[&[EventId]]) {
    let all = ids.concat();
    assert_eq!(all.iter().collect::<HashSet<_>>().len(), all.len(), "{ids:?}");
}

/// Restores one dump twice. Its pending row was delivered after the dump, like a later one.
async fn check_restores(add_columns: bool, has_run: bool) {
    let database = create_database(Version::V15).await;
    let url = database.url();
    adopt(&url, add_columns).await;
    insert(&url, 1);
    if has_run {
        read_ids(&url).await.expect("readable");
    }
    insert(&url, 1);
    let older = dump(&url, &["--clean"]);
    insert(&url, 1);
    let mut delivered = read_ids(&url).await.expect("readable");
    for options in ["", "BEGIN;"] {
        run_cleanly(&url, &format!("{options}\n{older}\nCOMMIT"));
        insert(&url, 1);
        let found = read_ids(&url).await.expect("no repair");
        assert_eq!((found.len(), &found[..2]), (3, &delivered[..2]));
        assert_distinct(&[&delivered, &found[2..]]);
        delivered.push(found[2]);
        let again = format!("SELECT postrider.adopt_table('box', add_columns => {add_columns})");
        run_cleanly(&url, &again);
        assert_eq!(read_ids(&url).await.expect("readable"), found);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sequence_that_is_set_back_stops_the_feed_until_init() {
    let database = create_database(Version::V15).await;
    let url = database.url();
    adopt(&url, true).await;
    for (reset, count) in [
        ("SELECT setval('box_id_seq', 1)", 1),
        ("SELECT setval('box_id_seq', 1)", 9),
        ("ALTER SEQUENCE box_id_seq RESTART", 30),
    ] {
        insert(&url, 3);
        let delivered = read_ids(&url).await.expect("readable");
        run_cleanly(&url, &format!("DELETE FROM box; {reset}"));
        insert(&url, count);
        let error = read_ids(&url).await.expect_err(reset).to_string();
        assert!(error.contains("would repeat earlier event ids; run `postrider init`"), "{error}");
        init(&url, "box").await;
        let found = read_ids(&url).await.expect("repaired");
        assert_eq!(found.len(), delivered.len() + count as usize, "the deleted rows are kept");
        assert_distinct(&[&delivered, &found[delivered.len()..]]);
        assert_distinct(&[&found]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn numbers_that_are_drawn_once_keep_their_ids() {
    let database = create_database(Version::V15).await;
    let url = database.url();
    adopt(&url, true).await;
    insert(&url, 1);
    let mut before = read_ids(&url).await.expect("readable");
    for harmless in [
        "SELECT nextval('box_id_seq'); INSERT INTO box DEFAULT VALUES",
        "INSERT INTO box (id) VALUES (2); SELECT nextval('box_id_seq'), nextval('box_id_seq')",
        "SELECT setval('box_id_seq', max(id)) FROM box; INSERT INTO box DEFAULT VALUES",
        "ALTER SEQUENCE box_id_seq RESTART 100; INSERT INTO box DEFAULT VALUES",
        "UPDATE box SET payload = 'done'; INSERT INTO box (id) VALUES (1000000)",
        "UPDATE box SET payload = 'again'; ALTER SEQUENCE box_id_seq RESTART 200;
            INSERT INTO box DEFAULT VALUES",
        "INSERT INTO box DEFAULT VALUES; BEGIN; SAVEPOINT s; SELECT postrider.box_tick(0); COMMIT",
        "INSERT INTO box DEFAULT VALUES",
    ] {
        run_cleanly(&url, harmless);
        let found = read_ids(&url).await.expect(harmless);
        assert_eq!(found[..found.len() - 1], before, "{harmless}");
        before = found;
    }
    let as_released = "SELECT bool_and(v.id = md5(f.identity || '/' || b.id)::uuid)
        FROM box AS b JOIN postrider.box AS v ON v.seq = b.postrider_seq
        JOIN postrider.feed AS f ON f.outbox = 'box'";
    assert_eq!(database.psql(as_released).expect("compared"), "t");
}

/// Commits a row after a tick has got its transaction id, and before it reads the highest id.
async fn insert_during_tick(url: &str) {
    insert(url, 1);
    let holder = open_session(url).await;
    let ticker = open_session(url).await;
    holder.batch_execute("BEGIN; LOCK TABLE postrider.id_mark").await.expect("locked");
    let (tick, ()) = tokio::join!(ticker.batch_execute("SELECT postrider.box_tick(0)"), async {
        wait_for_lock_waiter(&open_session(url).await).await;
        insert(url, 1);
        holder.batch_execute("COMMIT").await.expect("unlocked");
    });
    tick.expect("a tick");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_is_committed_during_a_tick_halts_nothing() {
    let database = create_database(Version::V15).await;
    let url = database.url();
    adopt(&url, true).await;
    insert(&url, 1);
    let before = read_ids(&url).await.expect("readable");
    insert_during_tick(&url).await;
    let found = read_ids(&url).await.expect("no halt");
    assert_eq!((found.len(), &found[..1]), (3, &before[..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn init_keeps_the_ids_of_a_table_that_version_20_halted_by_mistake() {
    let database = create_database(Version::V15).await;
    let url = database.url();
    adopt(&url, true).await;
    insert(&url, 1);
    let before = read_ids(&url).await.expect("readable");
    let marker = open_session(&url).await;
    marker.batch_execute("BEGIN; SELECT pg_current_xact_id()").await.expect("begun");
    insert(&url, 2);
    let mark = format!("SELECT postrider.box_ids(NULL, false); {MARK_AS_VERSION_20}; COMMIT");
    marker.batch_execute(&mark).await.expect("marked");
    init(&url, "box").await;
    let found = read_ids(&url).await.expect("no halt");
    assert_eq!((found.len(), &found[..1]), (3, &before[..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mark_of_version_20_still_stops_a_table_that_was_emptied_and_set_back() {
    let database = create_database(Version::V15).await;
    let url = database.url();
    adopt(&url, true).await;
    insert(&url, 3);
    read_ids(&url).await.expect("readable");
    run_cleanly(&url, MARK_AS_VERSION_20);
    run_cleanly(&url, "DELETE FROM box; SELECT setval('box_id_seq', 1)");
    insert(&url, 9);
    let error = read_ids(&url).await.expect_err("ids were drawn twice").to_string();
    assert!(error.contains("would repeat earlier event ids"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restored_dump_only_new_rows_get_other_ids() {
    check_restores(true, true).await;
    check_restores(false, true).await;
    check_restores(false, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_standby_repeats_no_id_of_a_row_that_it_lacks() {
    check_promotion("").await;
    check_promotion(crate::withheld::WITHHOLD).await;
}

async fn check_promotion(setup: &str) {
    let server = Options::new(Version::V15).launch().expect("a server");
    let database = server.create_database().expect("a database");
    let url = database.url();
    run_cleanly(&url, setup);
    adopt(&url, false).await;
    insert(&url, 1);
    read_ids(&url).await.expect("readable");
    let standby = server.start_standby().expect("a standby");
    standby.promote().expect("promoted");
    // A standby's sequence is up to 32 ahead.
    insert(&url, 50);
    let delivered = read_ids(&url).await.expect("readable");
    let url = standby.url("postgres", database.name());
    insert(&url, 1);
    let found = read_ids(&url).await.expect("no repair");
    assert_eq!((found.len(), found[0]), (2, delivered[0]));
    assert_distinct(&[&delivered, &found[1..]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_of_a_template_keep_its_ids_and_share_no_new_one() {
    let server = Options::new(Version::V15).launch().expect("a server");
    let own_numbers = "ALTER TABLE box ALTER id DROP DEFAULT; DROP SEQUENCE box_id_seq;
        CREATE SEQUENCE box_id_seq";
    let add = "INSERT INTO box (id) VALUES (nextval('box_id_seq'))";
    for (add_columns, has_run, setup) in
        [(true, false, ""), (false, false, ""), (false, true, ""), (true, true, own_numbers)]
    {
        let template = server.create_database().expect("a database");
        adopt(&template.url(), add_columns).await;
        run_cleanly(&template.url(), setup);
        let mut old = Vec::new();
        if has_run {
            run_cleanly(&template.url(), add);
            old = read_ids(&template.url()).await.expect("readable");
        }
        let name = template.name();
        let mut all = old.clone();
        for copy in [format!("{name}_a"), format!("{name}_b"), name.to_owned()] {
            if copy != name {
                let sql = format!("CREATE DATABASE {copy} TEMPLATE {name}");
                server.psql("postgres", &sql).expect("copied");
            }
            let url = server.url("postgres", &copy);
            run_cleanly(&url, add);
            let found = read_ids(&url).await.expect("readable");
            assert_eq!(found[..found.len() - 1], old);
            run_cleanly(&url, add);
            let again = read_ids(&url).await.expect("readable");
            assert_eq!(again[..found.len()], found);
            all.extend(&again[old.len()..]);
        }
        assert_distinct(&[&all]);
    }
}
