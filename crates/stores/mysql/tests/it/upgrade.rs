//! Upgrades, and the repair of procedures whose creator has lost its privileges.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use futures_util::future::join_all;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use postrider_conformance::samples::event;
use postrider_core::Position;
use postrider_servers::mysql::{Database, Version, shared};
use postrider_store_mysql::{MySqlConfig, MySqlStore, Outbox};

use crate::support::{
    Account, Fixture, connect, install_version_1, install_version_2, is_waiting_for_a_table,
    wait_for_sessions,
};

on_all_servers! {
    an_upgrade_keeps_events_and_grants_and_waits_for_an_administrator
    the_owner_upgrades_version_2_and_a_batch_may_then_have_extra_members
    an_upgrade_fails_no_append_and_ends_the_deadlock_with_a_dump
    an_upgrade_succeeds_while_another_session_sends_an_emoji
    a_later_init_finishes_what_an_earlier_one_has_left
    old_and_new_writers_exclude_each_other
    the_check_fails_when_appends_do_and_init_repairs_them
    a_grant_creates_no_account
}

const OWNERS_RIGHTS: &str =
    "CREATE, CREATE ROUTINE, ALTER ROUTINE, EXECUTE, SELECT, INSERT, UPDATE, DELETE";

/// Returns the name and the URL of an account with the privileges that the manual asks for `init`.
fn create_owner(database: &Database) -> (String, String) {
    let name = format!("{}_owner", database.name());
    let grant = format!("GRANT {OWNERS_RIGHTS} ON {}.* TO {name}", database.name());
    database.sql(&format!("CREATE USER {name} IDENTIFIED BY 's3cret'; {grant}")).unwrap();
    let url = database.url_as(&name, Some("s3cret"));
    (name, url)
}

async fn list_codes(store: &MySqlStore) -> Vec<&'static str> {
    let advice = store.read_advice().await.unwrap();
    let codes = advice.attention.iter().chain(&advice.weaker).filter_map(|one| one.code_id());
    codes.filter(|code| *code != "mysql.durability").collect()
}

/// Returns what `init` says.
async fn init(url: &str) -> String {
    MySqlStore::open(MySqlConfig::new(url)).await.unwrap().repairs().concat()
}

async fn append_as(connection: &mut Conn, numbers: [u64; 2]) -> postrider_core::Result<()> {
    connection.query_drop("BEGIN").await.unwrap();
    let result = Outbox::new().append(connection, &numbers.map(|n| event("a", n))).await;
    connection.query_drop("COMMIT").await.unwrap();
    result.map(drop)
}

async fn an_upgrade_keeps_events_and_grants_and_waits_for_an_administrator(version: Version) {
    let database = shared(version).unwrap();
    install_version_1(&database);
    let mut writer = connect(&Account::create(&database, &["writer"]).url).await;
    let relay = Account::create(&database, &["relay"]);
    let fixture = Fixture { store: relay.open().await, database };
    append_as(&mut writer, [1, 2]).await.unwrap();
    assert_eq!(fixture.read_numbers(&Position::START).await, [1, 2]);

    for url in [create_owner(&fixture.database).1, relay.url.clone()] {
        let store = MySqlStore::open(MySqlConfig::new(url)).await.unwrap();
        assert!(store.repairs()[0].starts_with("left the procedures"), "{:?}", store.repairs());
    }
    assert_eq!(list_codes(&fixture.store).await, ["mysql.outdated"]);
    append_as(&mut writer, [3, 4]).await.unwrap();

    let config = MySqlConfig::new(fixture.database.url());
    let (one, other) = tokio::join!(MySqlStore::open(config.clone()), MySqlStore::open(config));
    assert_eq!(one.unwrap().repairs().len() + other.unwrap().repairs().len(), 1);
    assert_eq!(list_codes(&fixture.store).await, [""; 0]);
    append_as(&mut writer, [5, 6]).await.unwrap();
    assert_eq!(fixture.read_numbers(&Position::START).await, [1, 2, 3, 4, 5, 6]);
    connect(&relay.url).await.query_drop("DELETE FROM postrider_keys").await.unwrap();
}

async fn the_owner_upgrades_version_2_and_a_batch_may_then_have_extra_members(version: Version) {
    let database = shared(version).unwrap();
    let (_, owner) = create_owner(&database);
    install_version_2(&owner).await;
    let mut writer = connect(&Account::create(&database, &["writer"]).url).await;
    let event = r#"{"key":"k","topic":"t","type":"T","base64":"","created_at":1,"note":2}"#;
    let mut append = async |events: String| {
        writer.query_drop("BEGIN").await.unwrap();
        let result = writer.exec_drop("CALL postrider_append_many(?, 'fail')", (events,)).await;
        writer.query_drop("COMMIT").await.unwrap();
        result
    };
    append(format!("[{event}]")).await.unwrap_err();
    let relay = Account::create(&database, &["relay"]);
    let [first, again] = if version.is_mariadb() { ["upgraded", ""] } else { ["kept", "kept"] };
    for (url, repair) in [(&relay.url, "left"), (&owner, first), (&owner, again)] {
        assert_eq!(init(url).await.split(' ').next(), Some(repair));
    }
    append(format!("[{event}]")).await.unwrap();
    append(format!("[{event},{event}]")).await.unwrap();
    let count = "SELECT COUNT(*) FROM postrider_outbox";
    assert_eq!(connect(&owner).await.query_first(count).await.unwrap(), Some(3));
}

const APPEND: &str = "CALL postrider_append_json(CONNECTION_ID(), 't', 'T', '1')";

/// Returns whether an append fails beside a dump that has locked its first table, and then takes a
/// later one.
async fn deadlocks_with_a_dump(database: &Database) -> bool {
    let mut blocker = connect(&database.url()).await;
    let mut dump = connect(&database.url()).await;
    let mut writer = connect(&database.url()).await;
    blocker.query_drop("BEGIN; DELETE FROM postrider_inbox").await.unwrap();
    writer.query_drop("BEGIN").await.unwrap();
    let lock = async {
        let sql = "LOCK TABLES postrider_ids READ, postrider_inbox READ, postrider_outbox READ";
        let locked = dump.query_drop(sql).await;
        dump.query_drop("UNLOCK TABLES").await.unwrap();
        locked
    };
    let append = async {
        wait_for_sessions(database, 1, is_waiting_for_a_table).await;
        let release = async {
            wait_for_sessions(database, 2, is_waiting_for_a_table).await;
            blocker.query_drop("COMMIT").await.unwrap();
        };
        let appended = tokio::join!(writer.query_drop(APPEND), release).0;
        writer.query_drop("COMMIT").await.unwrap();
        appended
    };
    let (locked, appended) = tokio::join!(lock, append);
    locked.and(appended).is_err()
}

async fn an_upgrade_fails_no_append_and_ends_the_deadlock_with_a_dump(version: Version) {
    let database = shared(version).unwrap();
    let (_, owner) = create_owner(&database);
    install_version_2(&owner).await;
    assert!(deadlocks_with_a_dump(&database).await);
    let writer = Account::create(&database, &["writer"]);
    let is_done = AtomicBool::new(false);
    let write = async |_| {
        let mut connection = connect(&writer.url).await;
        while !is_done.load(SeqCst) {
            for statement in ["BEGIN", APPEND, "COMMIT"] {
                connection.query_drop(statement).await.unwrap();
            }
        }
    };
    let upgrade = async {
        // A gap lasts only milliseconds, so one upgrade could miss it.
        for _ in 0..5 {
            database.sql("UPDATE postrider_state SET version = 2").unwrap();
            assert!(!init(&owner).await.starts_with("left"));
        }
        is_done.store(true, SeqCst);
    };
    tokio::join!(join_all((0..4).map(write)), upgrade);
    assert!(!deadlocks_with_a_dump(&database).await);
}

async fn an_upgrade_succeeds_while_another_session_sends_an_emoji(version: Version) {
    let database = shared(version).unwrap();
    let (_, owner) = create_owner(&database);
    install_version_2(&owner).await;
    let mut holder = connect(&owner).await;
    let mut sender = connect(&owner).await;
    holder.query_drop("DO GET_LOCK(DATABASE(), 0)").await.unwrap();
    let upgrade = async {
        wait_for_sessions(&database, 1, |session| session.state == "User lock").await;
        init(&owner).await;
        holder.query_drop("DO RELEASE_LOCK(DATABASE())").await.unwrap();
    };
    tokio::join!(sender.query_drop("DO GET_LOCK(DATABASE(), 600), '😀'"), upgrade).0.unwrap();
    assert!(!deadlocks_with_a_dump(&database).await);
}

async fn a_later_init_finishes_what_an_earlier_one_has_left(version: Version) {
    let database = shared(version).unwrap();
    let (name, owner) = create_owner(&database);
    install_version_2(&owner).await;
    // The upgrade of release 0.1.2 recorded this version, and left the appends as they were.
    database.sql("UPDATE postrider_state SET version = 3").unwrap();
    let relay = Account::create(&database, &["relay"]);
    assert!(init(&relay.url).await.contains("as the account that created the procedures"));
    let store = relay.open().await;
    assert_eq!(list_codes(&store).await, ["mysql.old-procedures"]);

    let said = init(&database.url()).await;
    assert!(!deadlocks_with_a_dump(&database).await);
    let definers = "SELECT DISTINCT definer FROM information_schema.routines
        WHERE routine_schema = DATABASE()";
    assert_eq!(database.sql(definers).unwrap().trim(), format!("{name}@%"));
    if version.is_mariadb() {
        assert_eq!(list_codes(&store).await, [""; 0]);
    } else {
        assert!(said.starts_with("kept the slower append procedures"), "{said}");
        let creator = MySqlStore::open(MySqlConfig::new(owner)).await.unwrap();
        let advice = creator.read_advice().await.unwrap().weaker;
        assert!(advice[0].text.contains("are safe beside a dump"), "{advice:?}");
        assert_eq!(list_codes(&store).await, ["mysql.old-procedures"]);
    }
}

/// An upgrade leaves `postrider_insert`, which the first version's procedures call.
async fn old_and_new_writers_exclude_each_other(version: Version) {
    let database = shared(version).unwrap();
    install_version_1(&database);
    let fixture = Fixture::open(database).await;
    let old = "SET @id = NULL;
        CALL postrider_insert('a', 't', 'T', '', NULL, NULL, @id, NULL, NULL, @row)";
    let new = "CALL postrider_append_json('a', 't', 'T', '1')";
    for (first, second) in [(old, new), (new, old)] {
        let mut open = fixture.begin().await;
        open.query_drop(first).await.unwrap();
        let mut other = fixture.begin().await;
        let waited = other.query_iter(second).await;
        let waited = async { waited?.drop_result().await }.await;
        assert!(waited.unwrap_err().to_string().contains("1205"));
        open.query_drop("COMMIT").await.unwrap();
    }
    assert_eq!(fixture.read_after(&Position::START).await.len(), 2);
}

async fn the_check_fails_when_appends_do_and_init_repairs_them(version: Version) {
    for right in ["INSERT", "UPDATE", "EXECUTE"] {
        let database = shared(version).unwrap();
        let (owner, url) = create_owner(&database);
        MySqlStore::open(MySqlConfig::new(url).partitions(1)).await.unwrap();
        let writer = Account::create(&database, &["writer"]);
        let store = Account::create(&database, &["relay"]).open().await;
        assert_eq!(list_codes(&store).await, [""; 0]);
        append_as(&mut connect(&writer.url).await, [1, 2]).await.unwrap();
        database.sql(&format!("REVOKE {right} ON {}.* FROM {owner}", database.name())).unwrap();
        assert!(append_as(&mut connect(&writer.url).await, [0, 0]).await.is_err(), "{right}");
        assert_eq!(list_codes(&store).await, ["mysql.procedures"], "{right}");
        let fixture = Fixture::open(database).await;
        assert_eq!(list_codes(&store).await, [""; 0], "{right}");
        append_as(&mut connect(&writer.url).await, [3, 4]).await.unwrap();
        assert_eq!(fixture.read_numbers(&Position::START).await, [1, 2, 3, 4]);
    }
}

async fn a_grant_creates_no_account(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let name = fixture.database.name();
    fixture.database.sql(&format!("CALL postrider_grant('relay', '{name}', '%')")).unwrap_err();
    assert_eq!(fixture.sql(&format!("SELECT COUNT(*) FROM mysql.user WHERE user = '{name}'")), "0");
}
