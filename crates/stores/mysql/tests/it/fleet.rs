//! The query for a fleet's members.

use std::path::Path;

use postrider_adapter::SourceAdapter;
use postrider_servers::mysql::{Version, shared};
use postrider_settings::{Lookup, Place, Reader, Settings};
use postrider_store_mysql::MySqlConfig;
use postrider_store_mysql::kind::MySqlKind;

on_all_servers!(the_query_for_members_only_reads_and_gives_all_rows_or_none);

async fn the_query_for_members_only_reads_and_gives_all_rows_or_none(version: Version) {
    let database = shared(version).unwrap();
    database.sql("CREATE TABLE t (n INT, x TEXT); INSERT t VALUES (1, 'é'), (2, NULL)").unwrap();
    let text = format!("url = {:?}", database.url());
    let mut reader = Reader::new(&text, Path::new("test.toml"), Lookup::Resolve);
    let table = reader.parse().unwrap();
    let section = reader.read_section("source", Place::START, &table, MySqlConfig::keys());
    for sql in [
        "DELETE FROM t",
        "DELETE FROM t RETURNING n",
        "SELECT 1; DROP TABLE t",
        // Fails after its first row.
        "SELECT (SELECT u.n FROM t AS u WHERE u.n <= t.n) FROM t",
    ] {
        assert!(MySqlKind.query_members(&section, sql).await.is_err(), "{sql}");
    }
    let found = MySqlKind.query_members(&section, "SELECT * FROM t ORDER BY n;").await.unwrap();
    let some = |text: &str| Some(text.to_owned());
    assert_eq!(found.columns, ["n", "x"]);
    assert_eq!(found.rows, [[some("1"), some("é")], [some("2"), None]]);
}
