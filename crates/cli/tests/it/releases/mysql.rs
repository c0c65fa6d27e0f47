//! An outbox in MySQL or MariaDB, and its dump.

use postrider_servers::mysql::{Database, Version, shared};

use super::build::run;
use super::source::{Event, FAR_AHEAD, LATER, Source};
use crate::harness::Home;

const LOCK_ROWS: &str = "--ignore-table-data=DATABASE.postrider_key_locks";
/// Makes the 65,536 rows that the dump leaves out.
const FILL_LOCKS: &str = "INSERT INTO postrider_key_locks SELECT seq FROM seq_0_to_65535;\n";

pub(super) struct MySql<'a> {
    home: &'a Home,
    database: Database,
}

impl<'a> MySql<'a> {
    /// Every machine has MariaDB, which could not load a dump of MySQL.
    pub(super) fn start(home: &'a Home) -> Self {
        Self { home, database: shared(Version::MariaDb).expect("a server") }
    }

    #[track_caller]
    pub(super) fn execute(&self, sql: &str) -> String {
        self.database.sql(&format!("SET NAMES utf8mb4;\n{sql}")).expect("executed")
    }

    pub(super) fn add_documents(&self) {
        self.execute(
            "INSERT INTO postrider_documents
                (partition_key, id, type, data, ttl, deleted, version, written_ms)
                VALUES ('p', 'd', 'Order', '{}', -1, 0, 1, 0);
            INSERT INTO postrider_inbox VALUES ('billing', 'sixteen bytes id', 4102444800000)",
        );
    }

    pub(super) fn dump(&self) -> String {
        let lock_rows = LOCK_ROWS.replace("DATABASE", self.database.name());
        let dump = self.database.dump(&["--hex-blob", "--skip-comments", &lock_rows]);
        String::from_utf8(dump.expect("a dump")).expect("UTF-8") + FILL_LOCKS
    }

    pub(super) fn restore(&self, dump: &str) {
        self.database.restore(dump.as_bytes()).expect("restored");
    }
}

fn format_call(event: Event, due: &str) -> String {
    format!(
        "CALL postrider_append('{}', 'orders', 'Placed', '{}', '{}', '{}', '{}', NULL, {due});",
        event.key,
        event.payload(),
        event.content_type(),
        event.headers(),
        event.id()
    )
}

impl Source for MySql<'_> {
    fn name(&self) -> &'static str {
        "mysql"
    }

    fn format_keys(&self) -> String {
        format!("kind = 'mysql'\nurl = '{}'\npartitions = 2", self.database.url())
    }

    fn append(&self, events: &[Event]) {
        let calls: String = events.iter().map(|event| format_call(*event, "NULL")).collect();
        self.execute(&format!("BEGIN; {calls} COMMIT"));
    }

    fn append_later(&self) -> bool {
        self.execute(&format!("BEGIN; {} COMMIT", format_call(LATER, &format!("'{FAR_AHEAD}'"))));
        true
    }

    fn make_due(&self) {
        self.execute("UPDATE postrider_later SET not_before_ms = 1");
    }

    fn raise_partitions(&self, count: u32) {
        run(self.home, &format!("partitions raise {count} --yes")).expect(0);
    }

    fn list_documents(&self) -> Vec<String> {
        let rows = self.execute(
            "SELECT concat_ws(' ', partition_key, id, type, data, ttl, deleted, version)
            FROM postrider_documents
            UNION ALL SELECT concat(consumer, ' ', hex(id)) FROM postrider_inbox",
        );
        rows.lines().map(str::to_owned).collect()
    }
}
