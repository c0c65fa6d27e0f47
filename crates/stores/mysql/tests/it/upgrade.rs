//! Upgrades, and the repair of procedures whose creator has lost its privileges.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use postrider_app::Outbox;
use postrider_conformance::samples::event;
use postrider_core::Position;
use postrider_servers::mysql::{Database, Version, shared};
use postrider_store_mysql::{MySqlConfig, MySqlStore};

use crate::support::{
    Account, Fixture, connect, install_version_1, install_version_2, is_waiting_for_a_table,
    wait_for_sessions,
};

on_all_servers! {
    an_upgrade_keeps_events_and_grants_and_waits_for_an_administrator
    an_upgrade_of_version_2_ends_the_deadlock_with_a_dump
    init_reports_old_procedures_of_version_3_and_disturbs_no_append
    old_procedures_are_noticed_under_a_recorded_version_4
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
    let result = Outbox::new().append(&mut *connection, &numbers.map(|n| event("a", n))).await;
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

async fn an_upgrade_of_version_2_ends_the_deadlock_with_a_dump(version: Version) {
    let database = shared(version).unwrap();
    let (_, owner) = create_owner(&database);
    install_version_2(&owner).await;
    assert!(deadlocks_with_a_dump(&database).await);
    let mut writer = connect(&Account::create(&database, &["writer"]).url).await;
    let relay = Account::create(&database, &["relay"]);
    for url in [&relay.url, &owner] {
        assert!(init(url).await.starts_with("left the procedures of version 2"));
    }
    assert!(init(&database.url()).await.starts_with("replaced the procedures"));
    assert_eq!(list_codes(&relay.open().await).await, [""; 0]);
    assert!(!deadlocks_with_a_dump(&database).await);
    // Version 2 refuses a batch with extra members.
    let events = r#"[{"key":"k","topic":"t","type":"T","base64":"","created_at":1,"note":2}]"#;
    writer.query_drop("BEGIN").await.unwrap();
    writer.exec_drop("CALL postrider_append_many(?, 'fail')", (events,)).await.unwrap();
}

async fn init_reports_old_procedures_of_version_3_and_disturbs_no_append(version: Version) {
    let database = shared(version).unwrap();
    install_version_2(&database.url()).await;
    database.sql("UPDATE postrider_state SET version = 3").unwrap();
    // This open transaction would make any replacement of its procedures fail.
    let mut writer = connect(&Account::create(&database, &["writer"]).url).await;
    writer.query_drop(format!("BEGIN; {APPEND}")).await.unwrap();
    let relay = Account::create(&database, &["relay"]);
    for url in [&relay.url, &database.url()] {
        assert!(init(url).await.starts_with("left the procedures of version 3"));
    }
    assert_eq!(list_codes(&relay.open().await).await, ["mysql.outdated"]);
    writer.query_drop(APPEND).await.unwrap();
}

async fn old_procedures_are_noticed_under_a_recorded_version_4(version: Version) {
    let database = shared(version).unwrap();
    install_version_2(&database.url()).await;
    database.sql("UPDATE postrider_state SET version = 4").unwrap();
    let fixture = Fixture::open(database).await;
    assert!(fixture.store.repairs().concat().starts_with("left the procedures"));
    assert_eq!(list_codes(&fixture.store).await, ["mysql.outdated"]);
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
