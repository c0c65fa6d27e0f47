//! One PostgreSQL database with every kind of source, and its dump.
//!
//! An upgrade happens within a cluster, but a dump has no cluster. So a restore also brings back
//! the system identifier, and moves the transaction ids and the log past those of the dump.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use postrider_servers::postgres::{Options, Server, Shutdown, Version};

use super::build::run;
use super::folder::Folder;
use super::source::{Event, FAR_AHEAD, KEYS, LATER, Source};
use crate::harness::Home;

pub(super) const SOURCES: [&str; 6] = [
    "postgres-feed",
    "postgres-adopted",
    "postgres-numbered",
    "postgres-wal",
    "postgres-changes",
    "postgres-debezium",
];
/// Stored state names these tables by their OIDs, which stay the same if they are created first.
/// Each edition gives the second one other topics or keys in Debezium's envelope.
const CHANGED_TABLES: &str = r#"CREATE TABLE public.customer (key text PRIMARY KEY, n integer);
CREATE TABLE public."Zähler" (key text, n integer, shop text DEFAULT 'eu', email text,
    PRIMARY KEY (shop, key));
"#;
const DEBEZIUM: &str = "kind = 'postgres-changes'\nenvelope = 'debezium'\n\
    hash_secret = 'file:secret'\n[[source.table]]\nname = 'public.Zähler'\nhash = ['email']";
/// It also names the rows of the publication in the catalogue, which a restore creates anew.
const RENUMBER: &str = "
UPDATE postrider.change_state SET state = replace(state::text,
    state->>'membership', concat_ws(':', p.oid, p.xmin, r.oid, r.xmin))::json
FROM pg_publication AS p JOIN pg_publication_rel AS r ON r.prpubid = p.oid
WHERE r.prrelid = relation;
";
/// A relay takes the database for a copy unless each row names the transaction that wrote it.
const RENEW_ORIGIN: &str = "UPDATE postrider.log_origin SET own = DEFAULT";
/// The text of its key depends on the time zone, and so may the key's partition.
const ADOPT: &str = r#"CREATE TABLE $TABLE (id $TYPE PRIMARY KEY, slot timestamptz NOT NULL,
        kind text NOT NULL, headers jsonb, payload text);
    SELECT postrider.adopt_table('$TABLE', '{"key": "slot", "content_type": "kind",
        "topic": {"value": "orders"}, "type": {"value": "Placed"}}', true, partitions => 2)"#;
const READ_BESIDE_TAKEN_NAMES: &str = "SELECT postrider.read_inbox_cursor('billing'),
    (TABLE postrider.inbox_cursor), (TABLE postrider.outbox_later)";
const NEXT_SEGMENT: &str = "SELECT pg_logical_emit_message(false, 'fill', ''), pg_switch_wal()";
/// The dump's log starts here, so that a restore can create slots before every stored position.
const FIRST_LSN: &str = "0/5000000";
/// How the lines begin that `pg_dump` puts around the objects.
const NOISE: [&str; 6] =
    ["--\n", "-- Name: ", "-- Data for ", "-- Dumped ", "\\restrict", "\\unrestrict"];

pub(super) struct Cluster(Server);

/// A source in the cluster.
pub(super) struct Postgres<'a> {
    cluster: &'a Cluster,
    name: &'static str,
}

impl Cluster {
    pub(super) fn start() -> Self {
        let options = Options::new(Version::V15).setting("timezone = 'Europe/Berlin'");
        Self(options.launch().expect("a server"))
    }

    #[track_caller]
    pub(super) fn execute(&self, sql: &str) -> String {
        self.0.psql("postgres", sql).expect("executed")
    }

    pub(super) fn select_source(&self, name: &'static str) -> Postgres<'_> {
        Postgres { cluster: self, name }
    }

    /// Creates the schema, the application's tables, a document and an inbox note.
    pub(super) fn prepare_dump(&self, home: &Home) {
        self.execute(CHANGED_TABLES);
        self.advance_log(FIRST_LSN);
        self.select_source("postgres-feed").configure(home, "");
        run(home, "init").expect(0);
        for (table, id_type) in [("invoice", "uuid"), ("receipt", "bigserial")] {
            self.execute(&ADOPT.replace("$TABLE", table).replace("$TYPE", id_type));
        }
        self.execute(
            "INSERT INTO postrider.document (partition_key, id, type, data, ttl, deleted, version)
                VALUES ('p', 'd', 'Order', '{}', -1, false, 1);
            INSERT INTO postrider.inbox VALUES ('billing', gen_random_uuid())",
        );
    }

    /// Returns whether the application had tables of our names, so that ours have a suffix.
    fn has_taken_names(&self) -> bool {
        self.execute("SELECT to_regclass('postrider.outbox_later$pr') IS NOT NULL") == "t"
    }

    fn advance_log(&self, lsn: &str) {
        while self.execute(&format!("SELECT pg_current_wal_lsn() > '{lsn}'")) != "t" {
            self.execute(NEXT_SEGMENT);
        }
    }

    pub(super) fn dump(&self, folder: &Folder) {
        let dump = |part: &str| {
            let mut command = Command::new(Version::V15.find_program("pg_dump").expect("found"));
            command.args([part, "--no-owner", &self.0.url("postgres", "postgres")]);
            let output = command.output().expect("started");
            assert!(output.status.success(), "{output:?}");
            let text = String::from_utf8(output.stdout).expect("UTF-8");
            let is_noise = |line: &&str| NOISE.iter().any(|it| line.starts_with(it));
            let kept: String = text.split_inclusive('\n').filter(|line| !is_noise(line)).collect();
            kept.replace("\n\n\n", "\n")
        };
        let schema = dump("--schema-only");
        let is_table = |part: &&str| {
            ["public.customer", "public.\"Zähler\""].iter().any(|table| {
                let is_key =
                    part.contains(&format!("ALTER TABLE ONLY {table}\n    ADD CONSTRAINT"));
                is_key || part.contains(&format!("CREATE TABLE {table} "))
            })
        };
        let schema: String = schema.split_inclusive(";\n").filter(|it| !is_table(it)).collect();
        folder.write_dump("postgres-schema.psql", &format!("{CHANGED_TABLES}{schema}"));
        folder.write_dump("postgres-rows.psql", &(dump("--data-only") + RENUMBER));
        let cluster = self.execute(
            "SELECT json_build_object('system', system_identifier, 'lsn', pg_current_wal_lsn(),
                'xid', txid_current(), 'slots', ARRAY(SELECT slot_name FROM pg_replication_slots
                    WHERE slot_name ~ 'changes|debezium')) FROM pg_control_system()",
        );
        folder.write("postgres-cluster.json", &format!("{cluster}\n"));
    }

    /// The log's source gets no slot, because its pending rows are not in this cluster's log.
    pub(super) fn restore(folder: &Folder) -> Self {
        let cluster = Self::start();
        let facts = folder.read("postgres-cluster.json");
        let facts: serde_json::Value = serde_json::from_str(&facts).expect("JSON");
        cluster.set_identifier(facts["system"].as_u64().expect("an identifier"));
        cluster.execute(&format!(
            "{}SET session_replication_role = replica;\n{}",
            folder.read_dump("postgres-schema.psql"),
            folder.read_dump("postgres-rows.psql")
        ));
        if cluster.execute("SELECT to_regclass('postrider.log_origin') IS NOT NULL") == "t" {
            cluster.execute(RENEW_ORIGIN);
        }
        for slot in facts["slots"].as_array().expect("slots").iter().filter_map(|it| it.as_str()) {
            cluster.execute(&format!(
                "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"
            ));
        }
        cluster.execute(&format!(
            "DO $$ BEGIN WHILE txid_current() <= {} LOOP COMMIT; END LOOP; END $$",
            facts["xid"]
        ));
        cluster.advance_log(facts["lsn"].as_str().expect("a position"));
        cluster
    }

    /// The control file begins with the identifier, and `pg_resetwal` corrects its checksum.
    fn set_identifier(&self, system: u64) {
        self.0.stop(Shutdown::Fast).expect("stopped");
        let data = self.0.data();
        let control = std::fs::File::options().write(true).open(data.join("global/pg_control"));
        control.expect("opened").write_all(&system.to_ne_bytes()).expect("written");
        let owner = data.metadata().expect("a folder");
        let mut reset = Command::new(Version::V15.find_program("pg_resetwal").expect("found"));
        reset.arg("--force").arg(&data).current_dir(&data).uid(owner.uid()).gid(owner.gid());
        let output = reset.output().expect("started");
        assert!(output.status.success(), "{output:?}");
        self.0.start().expect("started");
    }
}

impl Postgres<'_> {
    fn outbox(&self) -> &'static str {
        match self.name {
            "postgres-feed" => "outbox",
            "postgres-adopted" => "invoice",
            "postgres-numbered" => "receipt",
            "postgres-wal" => "logged",
            "postgres-debezium" => "debezium",
            _ => "changes",
        }
    }

    /// Cuts a feed, so that its events have their positions.
    fn tick(&self) -> bool {
        let is_feed = ["outbox", "invoice", "receipt"].contains(&self.outbox());
        if is_feed {
            self.cluster.execute(&format!("SELECT postrider.tick('{}', 0)", self.outbox()));
        }
        is_feed
    }

    fn format_insert(&self, event: &Event) -> String {
        let Event { key, number } = event;
        let values = format!("'{}', '{}'", event.content_type(), event.headers());
        let payload = event.payload();
        let id = event.id();
        match self.outbox() {
            "changes" => format!(
                "INSERT INTO customer VALUES ('{key}', {number})
                ON CONFLICT (key) DO UPDATE SET n = excluded.n;"
            ),
            "debezium" => format!(
                "INSERT INTO \"Zähler\" VALUES ('{key}', {number}, '🔑', 'ada@example.com')
                ON CONFLICT (shop, key) DO UPDATE SET n = excluded.n;"
            ),
            table @ ("invoice" | "receipt") => format!(
                "INSERT INTO {table} VALUES ({}, '2026-01-01 {}:00Z', {values}, '{payload}');",
                if table == "invoice" { format!("'{id}'") } else { "DEFAULT".to_owned() },
                KEYS.iter().position(|known| known == key).expect("a known key")
            ),
            outbox => format!(
                "SELECT postrider.{outbox}_append('{key}', 'orders', 'Placed', '{payload}',
                    {values}, id => '{id}');"
            ),
        }
    }
}

impl Source for Postgres<'_> {
    fn name(&self) -> &'static str {
        self.name
    }

    fn format_keys(&self) -> String {
        let outbox = self.outbox();
        let own = match outbox {
            "logged" => "kind = 'postgres-wal'\nmirror_file = 'mirror.json'",
            "changes" => "kind = 'postgres-changes'\n[[source.table]]\nname = 'public.customer'",
            "debezium" => DEBEZIUM,
            _ => "kind = 'postgres-feed'\npartitions = 2",
        };
        format!(
            "url = '{}'\noutbox = '{outbox}'\n{own}",
            self.cluster.0.url("postgres", "postgres")
        )
    }

    fn append(&self, events: &[Event]) {
        self.cluster.execute(&events.iter().map(|it| self.format_insert(it)).collect::<String>());
        self.tick();
    }

    fn append_later(&self) -> bool {
        let is_own = ["outbox", "logged"].contains(&self.outbox());
        if is_own {
            let call = format!("_append_at('{FAR_AHEAD}', ");
            self.cluster.execute(&self.format_insert(&LATER).replace("_append(", &call));
        }
        is_own
    }

    fn make_due(&self) {
        let suffix = if self.cluster.has_taken_names() { "$pr" } else { "" };
        let table = format!("postrider.{}_later{suffix}", self.outbox());
        self.cluster.execute(&format!("UPDATE {table} SET not_before = now()"));
    }

    fn reads_changes(&self) -> bool {
        ["changes", "debezium"].contains(&self.outbox())
    }

    fn raise_partitions(&self, count: u32) {
        if self.tick() {
            let raise = format!("SELECT postrider.raise_partitions('{}', {count})", self.outbox());
            self.cluster.execute(&raise);
            self.tick();
        }
    }

    fn list_documents(&self) -> Vec<String> {
        let rows = self.cluster.execute(
            "SELECT concat_ws(' ', partition_key, id, type, data, ttl, deleted, version)
            FROM postrider.document UNION ALL SELECT consumer || ' ' || id FROM postrider.inbox",
        );
        let mut rows: Vec<_> = rows.lines().map(str::to_owned).collect();
        if self.cluster.has_taken_names() {
            rows.push(self.cluster.execute(READ_BESIDE_TAKEN_NAMES));
        }
        rows
    }
}
