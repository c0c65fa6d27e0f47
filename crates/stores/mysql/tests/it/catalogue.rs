//! A new installation and an upgrade from each release have the same tables, indexes, triggers,
//! procedures and rights.

use std::collections::BTreeSet;

use mysql_async::prelude::Queryable;
use postrider_adapter::{Migration, SourceAdapter};
use postrider_servers::dumps;
use postrider_servers::mysql::{Database, Options, Server, Version, shared};
use postrider_settings::{Lookup, Place, Reader, Section, Settings};
use postrider_store_mysql::kind::MySqlKind;
use postrider_store_mysql::{MySqlConfig, MySqlStore};

use crate::support::{Account, connect, install_version_1, install_version_2};

on_all_servers! {
    an_upgrade_from_each_released_script_gives_the_catalogue_of_a_new_installation
}

/// Each query returns an object's name, and one fact about the object.
const QUERIES: [&str; 9] = [
    "SELECT 'version', CONCAT_WS(' ', version, compatible_from) FROM postrider_state",
    "SELECT table_name, CONCAT_WS(' ', table_type, engine, row_format)
    FROM information_schema.tables WHERE table_schema = DATABASE()",
    "SELECT table_name, CONCAT_WS(' ', ordinal_position, column_name, column_type, is_nullable,
        column_default, extra) FROM information_schema.columns WHERE table_schema = DATABASE()",
    "SELECT table_name, CONCAT_WS(' ', index_name, non_unique, seq_in_index, column_name, sub_part)
    FROM information_schema.statistics WHERE table_schema = DATABASE()",
    "SELECT trigger_name, action_statement
    FROM information_schema.triggers WHERE trigger_schema = DATABASE()",
    "SELECT routine_name, CONCAT_WS(' ', security_type, sql_mode, collation_connection,
        (SELECT GROUP_CONCAT(CONCAT_WS(' ', parameter_mode, parameter_name, dtd_identifier)
            ORDER BY ordinal_position) FROM information_schema.parameters
        WHERE specific_schema = DATABASE() AND specific_name = routines.routine_name),
        routine_definition)
    FROM information_schema.routines routines WHERE routine_schema = DATABASE()",
    "SELECT routine_name, CONCAT_WS(' ', SUBSTRING_INDEX(user, '_', -1), proc_priv)
    FROM mysql.procs_priv WHERE db = DATABASE()",
    "SELECT table_name, CONCAT_WS(' ', SUBSTRING_INDEX(user, '_', -1), table_priv)
    FROM mysql.tables_priv WHERE db = DATABASE()",
    "SELECT table_name, CONCAT_WS(' ', SUBSTRING_INDEX(user, '_', -1), column_name, column_priv)
    FROM mysql.columns_priv WHERE db = DATABASE()",
];

type Catalogue = BTreeSet<(String, String)>;

/// Removes comments and layout, which the `mysql` client may change.
fn normalise(sql: &str) -> String {
    let code = sql.lines().filter(|line| !line.trim_start().starts_with("--"));
    // MySQL stores the semicolon after a labelled body if more statements were sent with it.
    String::from_iter(code.flat_map(str::split_whitespace)).trim_end_matches(';').to_owned()
}

fn read_section() -> Section {
    let mut reader = Reader::new("url = 'mysql://a@b/c'", "a.toml".as_ref(), Lookup::Resolve);
    let table = reader.parse().unwrap();
    reader.read_section("source", Place::START, &table, MySqlConfig::keys())
}

/// Starts a server for a printed upgrade. That script waits one second for each lock, which other
/// tests can exceed on a shared server.
fn launch(version: Version) -> Server {
    Options::new(version).launch().unwrap()
}

fn print_script(from: u16) -> String {
    MySqlKind.format_migration(&read_section(), Migration { from, statements: &[] }).unwrap()
}

/// Gives each role to an account, upgrades the database, and returns its catalogue.
async fn upgrade(database: &Database) -> Catalogue {
    for role in ["writer", "inbox", "documents", "relay"] {
        Account::create(database, &[role]);
    }
    MySqlStore::open(MySqlConfig::new(database.url())).await.unwrap();
    // The manual asks for this call, because the role has gained two procedures since version 1.
    database.sql("CALL postrider_grant('inbox', CONCAT(DATABASE(), '_inbox'), '%')").unwrap();
    let mut connection = connect(&database.url()).await;
    let mut catalogue = Catalogue::new();
    for query in QUERIES {
        let rows: Vec<(String, String)> = connection.query(query).await.expect(query);
        catalogue.extend(rows.into_iter().map(|(name, fact)| (name, normalise(&fact))));
    }
    catalogue
}

async fn assert_same_as_new(version: Version, released: &[Database]) {
    let new = shared(version).unwrap();
    let config = MySqlConfig::new(new.url());
    MySqlStore::open(config.clone()).await.unwrap();
    let expected = upgrade(&new).await;
    let mut differences = Vec::new();
    for (from, database) in (1..).zip(released) {
        let found = upgrade(database).await;
        differences
            .extend(expected.difference(&found).map(|fact| format!("{from} lacks {fact:?}")));
        differences.extend(found.difference(&expected).map(|fact| format!("{from} has {fact:?}")));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    // The removal has its own list of the tables, which must be complete.
    postrider_adapter::Remover::remove(&config, None).await.unwrap();
    assert_eq!(new.sql("SHOW TABLES; SHOW PROCEDURE STATUS WHERE db = DATABASE()").unwrap(), "");
}

async fn an_upgrade_from_each_released_script_gives_the_catalogue_of_a_new_installation(
    version: Version,
) {
    let server = launch(version);
    let released = [(); 2].map(|()| server.create_database().unwrap());
    install_version_1(&released[0]);
    install_version_2(&released[1].url()).await;
    assert_same_as_new(version, &released).await;
}

/// The `mysql` client runs the scripts here, so `init` must find nothing left to do.
#[tokio::test]
#[ignore = "needs: mysql"]
async fn the_printed_scripts_give_the_catalogue_of_a_new_installation() {
    let server = launch(Version::V9);
    let databases = [(); 4].map(|()| server.create_database().unwrap());
    install_version_1(&databases[0]);
    install_version_2(&databases[1].url()).await;
    install_version_2(&databases[2].url()).await;
    databases[2].sql("UPDATE postrider_state SET version = 3").unwrap();
    databases[3].sql(&MySqlKind.format_inbox_script(&read_section()).unwrap()).unwrap();
    for (from, database) in [1, 2, 3, 0].into_iter().zip(&databases) {
        let script = print_script(from);
        database.sql(&script).unwrap();
        let store = MySqlStore::open(MySqlConfig::new(database.url())).await.unwrap();
        assert!(store.repairs().is_empty(), "{:?}", store.repairs());
        // Each script can run again, here in its form for drivers.
        let mut connection = connect(&database.url()).await;
        let plain = MySqlKind.rewrite_for_drivers(&script).unwrap();
        for statement in plain.split("#--> statement-breakpoint") {
            connection.query_drop(statement).await.expect(statement);
        }
    }
    assert_same_as_new(Version::V9, &databases).await;
}

/// The dumps were made on MariaDB.
#[tokio::test]
#[ignore = "needs: mysql"]
async fn an_upgrade_from_each_released_dump_gives_the_catalogue_of_a_new_installation() {
    let released = ["b25f9ff", "4f29d04", "7d17aac", "bf56379"].map(|release| {
        let database = shared(Version::MariaDb).unwrap();
        database.restore(dumps::read(release, "mysql.dump").as_bytes()).unwrap();
        database
    });
    assert_same_as_new(Version::MariaDb, &released).await;
}
