//! An upgrade neither stops at the application's objects nor takes over its calls.

use std::collections::BTreeSet;

use postrider_adapter::Migration;
use postrider_core::LaterEvents;
use postrider_servers::dumps;
use postrider_servers::postgres::{Database, Version};
use postrider_store_postgres::PostgresConfig;
use postrider_store_postgres::kind::format_tool_script;
use postrider_store_postgres::tables::{self, Removal};

use crate::copies::{init, open};
use crate::roles::{Role, grant};
use crate::support::create_database;
use crate::tool_upgrade::VERSION_19;

/// Programs call these without reading the catalogue, so they keep their names or refuse.
const FIXED: [&str; 8] = [
    "find_work",
    "first_time",
    "grant_inserter",
    "note_moved_keys",
    "prune_inbox",
    "read_inbox_cursor",
    "revoke_inserter",
    "save_inbox_cursor",
];
const FUNCTIONS: &str = "SELECT proname FROM pg_proc WHERE pronamespace = 'postrider'::regnamespace
    AND proname !~ '^(outbox|invoice|logged|changes)_'";
const TABLES: &str = "SELECT relname FROM pg_class WHERE relnamespace = 'postrider'::regnamespace
    AND (relkind IN ('r', 'S') OR relname ~ '_later')";

async fn restore_version_19() -> Database {
    let database = create_database(Version::V15).await;
    database.psql(&dumps::read_postgres(VERSION_19)).expect("restored");
    database
}

fn list(database: &Database, sql: &str) -> BTreeSet<String> {
    database.psql(sql).expect("listed").lines().map(str::to_owned).collect()
}

/// Returns the functions and the tables that versions 20 to 23 have added, and the table of named
/// records. Any later name stops the upgrade if it is taken.
async fn list_added() -> [BTreeSet<String>; 2] {
    let database = restore_version_19().await;
    let before = [FUNCTIONS, TABLES].map(|sql| list(&database, sql));
    init(&database.url(), "outbox").await;
    let added = [&list(&database, FUNCTIONS) - &before[0], &list(&database, TABLES) - &before[1]];
    let released = create_database(Version::V15).await;
    released.psql(&dumps::read_postgres("bf56379")).expect("restored");
    let mut names = &list(&released, FUNCTIONS) | &list(&released, TABLES);
    names.insert("relay_record".to_owned());
    added.map(|added| &added & &names)
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_works_beside_an_application_that_has_every_added_name() {
    let [mut functions, tables] = list_added().await;
    functions.retain(|name| !FIXED.contains(&name.as_str()));
    assert!(functions.contains("cancel") && tables.contains("outbox_later"), "{tables:?}");
    let database = restore_version_19().await;
    let url = database.url();
    let relay = Role::new(&database, "_relay");
    grant(&database, "grant_relay", &relay.name);
    let create =
        |name| format!("CREATE FUNCTION postrider.{name}(bigint) RETURNS bigint RETURN $1;");
    database.psql(&String::from_iter(functions.iter().map(create))).expect("created");
    let create = |name| format!("CREATE TABLE postrider.{name} AS SELECT 42 AS n;");
    database.psql(&String::from_iter(tables.iter().map(create))).expect("created");
    let check_application = || {
        let calls = functions.iter().map(|name| format!("SELECT postrider.{name}('42');"));
        let reads = tables.iter().map(|name| format!("TABLE postrider.{name};"));
        let answers = database.psql(&String::from_iter(calls.chain(reads))).expect("answered");
        assert_eq!(answers, vec!["42"; functions.len() + tables.len()].join("\n"));
        let granted = format!(
            "SELECT count(*) FROM information_schema.table_privileges
            WHERE grantee = '{}' AND table_name = ANY ('{{{}}}')",
            relay.name,
            Vec::from_iter(tables.iter().cloned()).join(",")
        );
        assert_eq!(database.psql(&granted).expect("counted"), "0");
    };

    init(&url, "outbox").await;
    check_application();
    let appends = "SELECT postrider.outbox_append_at(now(), 'k', 't', 'T', 'due');
        SELECT postrider.outbox_cancel(postrider.outbox_append_at('3000-01-01', 'k', 't', 'T', ''));
        CREATE TABLE box (id bigserial, key text, topic text, type text, payload text);
        SELECT postrider.adopt_table('box', add_columns => true);
        INSERT INTO box (key, topic, type, payload) VALUES ('k', 't', 'T', '')";
    for sql in [
        appends,
        "SELECT postrider.tick('box', 0)",
        "SELECT postrider.tick('invoice', 0)",
        "SELECT FROM postrider.read_feed('box', 0, NULL, 10)",
        "SELECT FROM postrider.find_work('outbox', '{sink}', 0)",
        "SELECT postrider.save_inbox_cursor('c', 'next', postrider.read_inbox_cursor('c'))",
    ] {
        database.psql(sql).expect(sql);
    }
    let store = open(&relay.url(), "outbox").await.expect("opened");
    assert_eq!(store.move_due(10).await.expect("moved").events, 1);
    store.warnings().await.expect("examined");
    init(&url, "box").await;

    for table in ["document", "inbox", "inbox_cursor$pr"] {
        database.psql(&format!("DELETE FROM postrider.{table}")).expect("emptied");
    }
    for outbox in ["outbox", "box", "invoice", "logged", "changes"] {
        let removal = Removal::new(&PostgresConfig::new(url.clone()).outbox(outbox), "", "");
        let refusal = database.psql(&removal.to_sql()).expect_err("a script lacks the names");
        assert!(refusal.to_string().contains("without --sql"), "{refusal}");
        removal.run(None).await.expect(outbox);
    }
    check_application();
    let left = "SELECT count(*) FROM pg_proc WHERE pronamespace = 'postrider'::regnamespace";
    assert_eq!(database.psql(left).expect("counted"), functions.len().to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outbox_can_have_the_name_of_another_ones_added_table() {
    let database = create_database(Version::V15).await;
    let url = database.url();
    for outbox in ["mail_later", "mail"] {
        init(&url, outbox).await;
    }
    for outbox in ["mail_later", "mail"] {
        let append = format!("SELECT postrider.{outbox}_append_at(now(), 'k', 't', 'T', '')");
        database.psql(&append).expect("appended");
        let store = open(&url, outbox).await.expect("opened");
        assert_eq!(store.move_due(10).await.expect("moved").events, 1);
        let count = format!("SELECT count(*) FROM postrider.{outbox}");
        assert_eq!(database.psql(&count).expect("counted"), "1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_in_another_schema_of_the_search_path_keeps_its_calls() {
    let database = restore_version_19().await;
    let own = "CREATE FUNCTION public.cancel(bigint) RETURNS bigint RETURN $1";
    database.psql(own).expect("created");
    init(&database.url(), "outbox").await;
    let call = "SET search_path = public, postrider; SELECT cancel('42')";
    assert_eq!(database.psql(call).expect("called"), "42");
}

#[tokio::test(flavor = "multi_thread")]
async fn where_no_substitute_is_possible_the_upgrade_names_the_function_and_changes_nothing() {
    let database = restore_version_19().await;
    let own = "CREATE FUNCTION postrider.outbox_cancel(bigint) RETURNS bigint RETURN $1";
    database.psql(own).expect("created");
    let config = PostgresConfig::new(database.url());
    let script = format_tool_script(&config, Migration { from: 19, statements: &[] });
    let by_script = database.psql(&script.expect("a script")).expect_err("refused").to_string();
    let opened = postrider_store_postgres::PostgresStore::open(config).await;
    for refusal in [by_script, opened.expect_err("refused").chain()] {
        assert!(refusal.contains("your function postrider.outbox_cancel(bigint)"), "{refusal}");
    }
    assert_eq!(database.psql("SELECT max(version) FROM postrider.migration").expect("read"), "19");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fixed_name_in_another_schema_is_refused_on_a_shared_path_and_named_otherwise() {
    let database = restore_version_19().await;
    let own = "CREATE FUNCTION public.outbox_cancel(bigint) RETURNS bigint RETURN $1";
    database.psql(own).expect("created");
    let set_path = |path: &str| {
        let sql = format!("ALTER DATABASE {} SET search_path = {path}", database.name());
        database.psql(&sql).expect("set");
    };
    set_path("public, postrider");
    let opened = postrider_store_postgres::PostgresStore::open(PostgresConfig::new(database.url()));
    let refusal = opened.await.expect_err("refused").chain();
    assert!(refusal.contains("your function public.outbox_cancel(bigint)"), "{refusal}");
    set_path("public");
    let said = tables::Database(init(&database.url(), "outbox").await).list_changes().concat();
    assert!(said.contains("names of yours: public.outbox_cancel(bigint)"), "{said}");
}
