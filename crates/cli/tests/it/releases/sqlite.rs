//! An outbox in SQLite, and its dump as SQL.

use postrider_store_sqlite::rusqlite::Connection;

use super::build::run;
use super::source::{Event, FAR_AHEAD, LATER, Source};
use crate::harness::{DEADLINE, Home};

const COLUMNS: &str = "id, key, topic, type, content_type, headers, payload";

/// The file `app.db` in a folder.
pub(super) struct Sqlite<'a>(pub(super) &'a Home);

impl Sqlite<'_> {
    fn open(&self) -> Connection {
        let connection = Connection::open(self.0.path("app.db")).expect("opened");
        connection.busy_timeout(DEADLINE).expect("set");
        connection
    }

    pub(super) fn execute(&self, sql: &str) {
        self.open().execute_batch(sql).expect("executed");
    }

    pub(super) fn add_documents(&self) {
        self.execute(
            "INSERT INTO postrider_document VALUES (1, 'p', 'd', 'Order', x'7b7d', -1, 0, 1, 0);
            INSERT INTO postrider_inbox VALUES ('billing', randomblob(16), unixepoch() * 1000)",
        );
    }

    /// Returns a script that creates the same database. Triggers come after the rows.
    pub(super) fn dump(&self) -> String {
        let connection = self.open();
        let select = |sql: &str| select_texts(&connection, sql);
        let objects = "FROM sqlite_schema WHERE name NOT LIKE 'sqlite_%' AND type";
        let mut script = select(&format!("SELECT sql {objects} = 'table'"));
        for table in select("SELECT name FROM sqlite_schema WHERE type = 'table'") {
            let columns = select(&format!(
                "SELECT 'quote(' || name || ')' FROM pragma_table_info('{table}')"
            ));
            let rows = select(&format!("SELECT {} FROM {table}", columns.join(" || ', ' || ")));
            let verb = if table == "sqlite_sequence" { "REPLACE" } else { "INSERT" };
            if !rows.is_empty() {
                script.push(format!("{verb} INTO {table} VALUES\n({})", rows.join("),\n(")));
            }
        }
        script.extend(select(&format!("SELECT sql {objects} <> 'table'")));
        format!("PRAGMA journal_mode = WAL;\nBEGIN;\n{};\nCOMMIT;\n", script.join(";\n"))
    }
}

fn select_texts(connection: &Connection, sql: &str) -> Vec<String> {
    let mut statement = connection.prepare(sql).expect(sql);
    let rows = statement.query_map([], |row| row.get(0)).expect(sql);
    rows.map(|row| row.expect(sql)).collect()
}

fn format_values(event: Event) -> String {
    format!(
        "x'{}', '{}', 'orders', 'Placed', '{}', '{}', '{}'",
        event.id().replace('-', ""),
        event.key,
        event.content_type(),
        event.headers(),
        event.payload()
    )
}

impl Source for Sqlite<'_> {
    fn name(&self) -> &'static str {
        "sqlite"
    }

    fn format_keys(&self) -> String {
        "kind = 'sqlite'\nurl = 'app.db'\npartitions = 2".to_owned()
    }

    fn append(&self, events: &[Event]) {
        let insert = |event: &Event| {
            format!("INSERT INTO postrider_append ({COLUMNS}) VALUES ({});", format_values(*event))
        };
        let inserts: String = events.iter().map(insert).collect();
        self.execute(&format!("BEGIN IMMEDIATE; {inserts} COMMIT"));
    }

    fn append_later(&self) -> bool {
        self.execute(&format!(
            "INSERT INTO postrider_append_at ({COLUMNS}, not_before) VALUES ({}, '{FAR_AHEAD}')",
            format_values(LATER)
        ));
        true
    }

    fn make_due(&self) {
        self.execute("UPDATE postrider_later SET not_before_ms = 1");
    }

    fn raise_partitions(&self, count: u32) {
        run(self.0, &format!("partitions raise {count} --yes")).expect(0);
    }

    fn list_documents(&self) -> Vec<String> {
        select_texts(
            &self.open(),
            "SELECT concat_ws(' ', partition_key, id, type, hex(data), ttl, deleted, version)
            FROM postrider_document
            UNION ALL SELECT consumer || ' ' || hex(id) FROM postrider_inbox",
        )
    }
}
