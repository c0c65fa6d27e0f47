//! One PostgreSQL database with every kind of source, and its dump.
//!
//! An upgrade happens within a cluster, but a dump has no cluster. So a restore also brings back
//! the system identifier, and moves the transaction ids and the log past those of the dump.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use postrider_servers::dumps;
use postrider_servers::postgres::{Options, Server, Shutdown, Version};

use super::build::{find_refusal, run};
use super::frozen::{Release, write};
use super::source::{Event, KEYS, Source};
use crate::harness::Home;

/// Stored state names this table by its OID, which stays the same if it is created first.
const CHANGED_TABLE: &str = "CREATE TABLE public.customer (key text PRIMARY KEY, n integer);\n";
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
const ADOPT: &str = r#"CREATE TABLE invoice (id uuid PRIMARY KEY, slot timestamptz NOT NULL,
        kind text NOT NULL, headers jsonb, payload text);
    SELECT postrider.adopt_table('invoice', '{"key": "slot", "content_type": "kind",
        "topic": {"value": "orders"}, "type": {"value": "Placed"}}', true, partitions => 2)"#;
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

    pub(super) fn create_changed_table(&self) {
        self.execute(CHANGED_TABLE);
    }

    /// Creates the schema, the application's tables, a document and an inbox note.
    pub(super) fn prepare_dump(&self, home: &Home) {
        self.create_changed_table();
        self.advance_log(FIRST_LSN);
        self.select_source("postgres-feed").configure(home, "");
        run(home, "init").expect(0);
        self.execute(ADOPT);
        self.execute(
            "INSERT INTO postrider.document (partition_key, id, type, data, ttl, deleted, version)
                VALUES ('p', 'd', 'Order', '{}', -1, false, 1);
            INSERT INTO postrider.inbox VALUES ('billing', gen_random_uuid())",
        );
    }

    fn advance_log(&self, lsn: &str) {
        while self.execute(&format!("SELECT pg_current_wal_lsn() > '{lsn}'")) != "t" {
            self.execute(NEXT_SEGMENT);
        }
    }

    pub(super) fn dump(&self, folder: &Path) {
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
            part.contains("CREATE TABLE public.customer ") || part.contains(" customer_pkey ")
        };
        let schema: String = schema.split_inclusive(";\n").filter(|it| !is_table(it)).collect();
        dumps::write(folder, "postgres-schema.psql", &format!("{CHANGED_TABLE}{schema}"));
        let end = if schema.contains("postrider.change_state") { RENUMBER } else { "" };
        dumps::write(folder, "postgres-rows.psql", &(dump("--data-only") + end));
        let cluster = self.execute(
            "SELECT json_build_object('system', system_identifier, 'lsn', pg_current_wal_lsn(),
                'xid', txid_current(), 'slots', ARRAY(SELECT slot_name FROM pg_replication_slots
                    WHERE slot_name LIKE '%changes%')) FROM pg_control_system()",
        );
        write(folder, "stores/postgres-cluster.json", &format!("{cluster}\n"));
    }

    /// The log's source gets no slot, because its pending rows are not in this cluster's log.
    pub(super) fn restore(release: &Release) -> Self {
        let cluster = Self::start();
        let facts = release.read("stores/postgres-cluster.json");
        let facts: serde_json::Value = serde_json::from_str(&facts).expect("JSON");
        cluster.set_identifier(facts["system"].as_u64().expect("an identifier"));
        cluster.execute(&format!(
            "{}SET session_replication_role = replica;\n{}",
            dumps::read(&release.name, "postgres-schema.psql"),
            dumps::read(&release.name, "postgres-rows.psql")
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
    /// Returns whether the binary has this kind of source.
    pub(super) fn is_supported(&self, home: &Home) -> bool {
        find_refusal(home, &format!("[source]\n{}", self.format_keys()))
            .is_none_or(|why| !why.contains("source.kind"))
    }

    fn outbox(&self) -> &'static str {
        match self.name {
            "postgres-feed" => "outbox",
            "postgres-adopted" => "invoice",
            "postgres-wal" => "logged",
            _ => "changes",
        }
    }

    /// Cuts a feed, so that its events have their positions.
    fn tick(&self) -> bool {
        let is_feed = ["outbox", "invoice"].contains(&self.outbox());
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
            "invoice" => format!(
                "INSERT INTO invoice VALUES ('{id}', '2026-01-01 {}:00Z', {values}, '{payload}');",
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
        rows.lines().map(str::to_owned).collect()
    }
}
