//! Upgrades, and the repair of procedures whose creator has lost its privileges.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use postrider_conformance::samples::event;
use postrider_core::Position;
use postrider_servers::mysql::{Database, Version, shared};
use postrider_store_mysql::{MySqlConfig, MySqlStore, Outbox};

use crate::support::{Account, Fixture, connect, install_version_1, install_version_2};

on_all_servers! {
    an_upgrade_keeps_events_and_grants_and_waits_for_an_administrator
    the_owner_upgrades_version_2_and_a_batch_may_then_have_extra_members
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
    for (url, repair) in [(&relay.url, "left"), (&owner, "upgraded"), (&owner, "")] {
        let store = MySqlStore::open(MySqlConfig::new(url.clone())).await.unwrap();
        assert_eq!(store.repairs().concat().split(' ').next(), Some(repair));
    }
    append(format!("[{event}]")).await.unwrap();
    append(format!("[{event},{event}]")).await.unwrap();
    let count = "SELECT COUNT(*) FROM postrider_outbox";
    assert_eq!(connect(&owner).await.query_first(count).await.unwrap(), Some(3));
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
