//! An installation of the outbox alone, and how it gets the other features.

use postrider_adapter::Migration;
use postrider_core::LaterEvents;
use postrider_servers::postgres::{Database, Version};
use postrider_store_postgres::kind::{format_outbox_script, format_tool_script, install};
use postrider_store_postgres::tables::Removal;
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::catalogue::{assert_same, describe};
use crate::roles::{Role, grant};
use crate::support::{Fixture, create_database, p};

const APPEND: &str = "SELECT postrider.append_json(1, 't', 'T', '{}')";
const APPEND_FOR_LATER: &str = r#"SELECT postrider.outbox_append_many('[{"key": "k", "topic": "t",
    "type": "T", "base64": "", "not_before": "2020-01-01T00:00:00Z"}]')"#;

async fn install_outbox() -> (Database, PostgresConfig) {
    let database = create_database(Version::V15).await;
    let config = PostgresConfig::new(database.url()).partitions(1);
    install(config.clone(), true).await.expect("install");
    (database, config)
}

fn format_full_script(config: &PostgresConfig) -> String {
    format_tool_script(config, Migration { from: 0, statements: &[] }).expect("a script")
}

#[tokio::test]
async fn the_outbox_followed_by_all_features_equals_a_full_installation() {
    let (database, config) = install_outbox().await;
    let role = Role::new(&database, "_app");
    let grant_parts =
        || ["grant_writer", "grant_relay"].map(|part| grant(&database, part, &role.name));
    let drop_schema = || database.psql("DROP SCHEMA postrider CASCADE").expect("drop");
    grant_parts();
    let small = describe(&database);
    PostgresStore::open(config.clone()).await.expect("a plain init");
    assert_same(&describe(&database), &small);
    assert_eq!(install(config.clone(), false).await.expect("enlarge"), ["added all features"]);
    let enlarged = describe(&database);

    for is_plain in [true, false] {
        drop_schema();
        database.psql(&format_outbox_script(&config, is_plain).expect("a script")).expect("run");
        grant_parts();
        assert_same(&describe(&database), &small);
    }
    database.psql(&format_full_script(&config).repeat(2)).expect("enlarge");
    assert_same(&describe(&database), &enlarged);

    drop_schema();
    PostgresStore::open(config.clone()).await.expect("a first init");
    grant_parts();
    install(config, true).await.expect("it takes nothing away");
    assert_same(&enlarged, &describe(&database));
}

#[tokio::test]
async fn a_running_relay_moves_events_for_later_once_they_are_installed() {
    let (database, config) = install_outbox().await;
    let relay = Role::new(&database, "_relay");
    grant(&database, "grant_relay", &relay.name);
    let store = crate::copies::open(&relay.url(), "outbox").await.expect("open");
    assert_eq!(store.warnings().await.expect("warnings"), [""; 0]);
    store.missing_bounds().await.expect("bounds");
    let work = "SELECT postrider.find_work('outbox', '{sink}', 0)";
    relay.connect().await.batch_execute(work).await.expect("a fleet's question");
    assert_eq!(store.move_due(9).await.expect("move").events, 0);
    let error = database.psql(APPEND_FOR_LATER).expect_err("not installed");
    assert!(format!("{error:?}").contains("postrider init --full"), "{error:?}");

    install(config, false).await.expect("enlarge");
    database.psql(APPEND_FOR_LATER).expect("append");
    assert_eq!(store.move_due(9).await.expect("move").events, 1);
}

#[tokio::test]
async fn all_outboxes_of_a_schema_have_the_same_features() {
    let (database, config) = install_outbox().await;
    PostgresStore::open(config.clone().outbox("second")).await.expect("init");
    let error = database.psql(&format_full_script(&config)).expect_err("it knows one outbox");
    assert!(format!("{error:?}").contains("postrider init --full"), "{error:?}");
    install(config.clone(), false).await.expect("enlarge");
    database.psql("SELECT postrider.second_append_at(now(), 1, 't', 'T', '')").expect("append");
    let third = format_outbox_script(&config.outbox("third"), false).expect("a script");
    let error = database.psql(&third).expect_err("it lacks events for later");
    assert!(format!("{error:?}").contains("without --outbox-only"), "{error:?}");
}

#[tokio::test]
async fn emptied_tables_are_repaired_and_keep_their_size() {
    let (database, config) = install_outbox().await;
    let before = describe(&database);
    let tables = "SELECT string_agg('postrider.' || tablename, ', ') FROM pg_tables
        WHERE schemaname = 'postrider'";
    let tables = database.psql(tables).expect("list");
    database.psql(&format!("TRUNCATE {tables} RESTART IDENTITY; {APPEND}")).expect("truncate");
    let store = PostgresStore::open(config).await.expect("repair");
    assert_same(&describe(&database), &before);
    assert_eq!(Fixture { database, store }.read_records(&p(0, 1)).await.len(), 1);
}

#[tokio::test]
async fn tables_of_the_application_may_have_the_names_of_other_features() {
    let database = create_database(Version::V15).await;
    let relay = Role::new(&database, "_relay");
    database.psql("CREATE TABLE document (); CREATE TABLE adopted ()").expect("create");
    let config = PostgresConfig::new(database.url()).schema("public");
    install(config.clone(), true).await.expect("install");
    database.psql(&format!("SELECT grant_relay('{}')", relay.name)).expect("grant");
    PostgresStore::open(config.clone()).await.expect("open");
    Removal::new(&config, "", "").run(None).await.expect("remove");
    let left = "SELECT relname, relacl FROM pg_class WHERE relnamespace = 'public'::regnamespace
        UNION ALL SELECT proname, NULL FROM pg_proc WHERE pronamespace = 'public'::regnamespace
        ORDER BY 1";
    assert_eq!(database.psql(left).expect("list"), "adopted|\ndocument|");
}
