//! A new installation and an upgrade from each release have the same tables, indexes, views and
//! triggers. SQLite has no rights to compare.

use std::collections::BTreeMap;

use postrider_servers::dumps;
use postrider_store_sqlite::{SCHEMA_VERSION, SqliteConfig, SqliteStore, removal_sql, schema_sql};
use rusqlite::Connection;

use crate::support::Fixture;

/// The commit of each release.
const RELEASES: [&str; 6] = ["e951e3c", "1516d68", "b25f9ff", "4f29d04", "7d17aac", "bf56379"];

/// Lists the definitions and the recorded versions. It also lists the order in which the triggers
/// were created, because that decides which of two errors a caller gets.
const CATALOGUE: &str = "SELECT name, ifnull(sql, '') FROM sqlite_schema
        WHERE tbl_name GLOB 'postrider_*'
    UNION ALL SELECT 'triggers', group_concat(name) FROM sqlite_schema WHERE type = 'trigger'
    UNION ALL SELECT 'version ' || version, '' || ifnull(compatible_from, '')
        FROM postrider_migration LEFT JOIN postrider_compatibility USING (version)";

/// Returns each definition by its name, without comments and with single spaces.
fn read_catalogue(connection: &Connection) -> BTreeMap<String, String> {
    let mut statement = connection.prepare(CATALOGUE).expect("a valid query");
    let rows = statement.query_map([], |row| {
        let sql: String = row.get(1)?;
        let code = sql.lines().filter(|line| !line.trim_start().starts_with("--"));
        Ok((row.get(0)?, Vec::from_iter(code.flat_map(str::split_whitespace)).join(" ")))
    });
    rows.and_then(Iterator::collect).expect("the catalogue is read")
}

#[tokio::test]
async fn an_upgrade_from_each_release_gives_the_catalogue_of_a_new_installation() {
    let fixture = Fixture::new(1).await;
    let expected = read_catalogue(&fixture.connect());
    assert_eq!(expected[&format!("version {SCHEMA_VERSION}")], "3");
    let released = RELEASES.map(|release| (release, dumps::read(release, "sqlite.dump")));
    let inbox = ("inbox", include_str!("../../schema/inbox.sql").to_owned());
    let damaged = ("damaged", schema_sql() + "DROP TRIGGER postrider_append_by_sql");
    for (origin, script) in released.into_iter().chain([inbox, damaged]) {
        let path = fixture.folder.path().join(origin);
        Connection::open(&path).unwrap().execute_batch(&script).unwrap();
        SqliteStore::open(SqliteConfig::new(&path)).await.unwrap();
        let found = read_catalogue(&Connection::open(&path).unwrap());
        for name in expected.keys().chain(found.keys()) {
            assert_eq!(found.get(name), expected.get(name), "{name} from {origin}");
        }
    }
}

#[test]
fn the_schema_runs_one_statement_at_a_time_and_the_removal_names_all_of_it() {
    let connection = Connection::open_in_memory().unwrap();
    for statement in schema_sql().split("--> statement-breakpoint") {
        connection.execute(statement, []).expect(statement);
    }
    for name in read_catalogue(&connection).keys().filter(|name| name.starts_with("postrider_")) {
        assert!(removal_sql().contains(&format!(" main.{name};")), "{name}");
    }
}
