//! What the doctor finds in PostgreSQL, read as a feed and from its log, with only a relay's
//! rights.
//!
//! Invariant: each test has a server of its own, because it changes the server's settings.

use postrider_servers::pgbouncer::PgBouncer;
use postrider_servers::postgres::{Options, Server, Shutdown, Version};

use super::case::await_unready;
use super::installation::{
    Installation, SECRET, TO_FILE, assert_says, extract_between, format_config, stop,
};
use crate::harness::{Home, eventually};

/// A server as the guides describe it.
const SETTINGS: [&str; 8] = [
    "fsync = on",
    "synchronous_commit = on",
    "idle_in_transaction_session_timeout = 60s",
    "tcp_user_timeout = 60s",
    "tcp_keepalives_idle = 30",
    "client_connection_check_interval = 10s",
    "max_slot_wal_keep_size = 1TB",
    "max_replication_slots = 2",
];
const FEED: &str = "kind = 'postgres-feed'";
const WAL: &str = "kind = 'postgres-wal'";
/// The default name in the database `postgres`.
const SLOT: &str = "postrider_outbox_db5";
const APPEND: &str = "SELECT postrider.append('k', 'orders', 'Placed', '{}')";
const ADOPT: &str = "CREATE ROLE keeper IN ROLE postgres; SET ROLE keeper;
    CREATE TABLE events (id uuid DEFAULT gen_random_uuid(), key text DEFAULT 'k',
        topic text DEFAULT 't', type text DEFAULT 'T', payload text DEFAULT '');
    SELECT postrider.adopt_table('events', add_columns => true)";
const NUMBERED: &str = "CREATE TABLE numbered (number serial PRIMARY KEY, id uuid, key text,
        topic text, type text, payload text);
    SELECT postrider.adopt_table('numbered', '{\"number\": \"number\"}', add_columns => false)";

struct Fixture {
    installation: Installation,
    server: Server,
}

impl Fixture {
    /// A server with the relay's role, and without an outbox.
    fn launch(options: Options, source: &str) -> Self {
        let server =
            SETTINGS.into_iter().fold(options, Options::setting).launch().expect("a server");
        let fixture = Self { installation: Installation::new(Home::new()), server };
        fixture.run(&format!("CREATE ROLE courier LOGIN REPLICATION PASSWORD '{SECRET}'"));
        fixture.configure(source);
        fixture
    }

    fn start(version: Version, source: &str) -> Self {
        let fixture = Self::launch(Options::new(version), source);
        fixture.init();
        fixture.run("SELECT postrider.grant_relay('courier')");
        fixture
    }

    fn configure(&self, source: &str) {
        let owner = format!("{source}\nurl = '{}'", self.server.url("postgres", "postgres"));
        self.installation.home.write("owner.toml", format_config(&owner, TO_FILE));
        self.connect_to(source, &self.server.url("courier", "postgres"));
    }

    fn connect_to(&self, source: &str, url: &str) {
        self.installation.write_with_mode("url", url, 0o600);
        self.installation.configure(&format!("{source}\nurl = 'file:url'"), TO_FILE);
    }

    fn init(&self) {
        self.installation.home.postrider(&["init", "--config", "owner.toml"]).expect(0);
    }

    /// Runs SQL as the superuser. If it reloads the settings, waits until they apply.
    #[track_caller]
    fn run(&self, sql: &str) -> String {
        let Some(change) = sql.strip_suffix("; SELECT pg_reload_conf()") else {
            return self.server.psql("postgres", sql).expect(sql);
        };
        self.run(change);
        let loaded = self.run("SELECT pg_conf_load_time()");
        self.run("SELECT pg_reload_conf()");
        eventually("the reload", || {
            Some(self.run("SELECT pg_conf_load_time()")).filter(|at| *at != loaded)
        })
    }

    /// Seeds a cause, expects `id`, runs the remedy from `start` to `end`, and expects health.
    #[track_caller]
    fn assert_remedy_works(&self, seed: &str, id: &str, start: &str, end: &str) {
        self.run(seed);
        self.run(extract_between(&self.installation.expect(id), start, end));
        self.installation.expect_healthy();
    }

    /// The same for a remedy in words, which `undo` follows.
    #[track_caller]
    fn undo(&self, seed: &str, id: &str, undo: &str) {
        self.run(seed);
        self.installation.expect(id);
        self.run(undo);
        self.installation.expect_healthy();
    }

    /// The same, where the remedy must say in `words` what `sql` does.
    #[track_caller]
    fn follow(&self, seed: &str, id: &str, words: &str, sql: &str) {
        self.run(seed);
        self.installation.expect_saying(id, words);
        self.run(sql);
        self.installation.expect_healthy();
    }

    fn restart_after(&self, sql: &str) {
        self.run(sql);
        self.server.restart(Shutdown::Fast).expect("restarted");
    }
}

#[test]
#[ignore = "slow, needs: postgres"]
fn causes_in_roles_and_the_schema_are_named() {
    let fixture = Fixture::launch(Options::new(Version::V15), FEED);
    let installation = &fixture.installation;
    assert!(installation.expect("source.schema").contains("postrider init"));
    fixture.init();
    let grant = "SELECT \"postrider\".grant_relay";
    for seed in [
        "SELECT 'the role has no rights yet'",
        "REVOKE UPDATE ON postrider.checkpoint FROM courier",
        "REVOKE EXECUTE ON FUNCTION postrider.outbox_read FROM courier",
    ] {
        fixture.assert_remedy_works(seed, "postgres.rights", grant, "");
    }
    fixture.assert_remedy_works(
        "REVOKE USAGE ON SCHEMA postrider FROM courier",
        "postgres.rights",
        "SELECT",
        "`",
    );
    fixture.assert_remedy_works(
        "REVOKE ALL ON DATABASE postgres FROM PUBLIC",
        "postgres.connect-right",
        "GRANT",
        "",
    );
    fixture.follow(
        "ALTER ROLE courier NOLOGIN",
        "net.login",
        "allow that user to log in",
        "ALTER ROLE courier LOGIN",
    );
    let read_only = "ALTER ROLE courier SET default_transaction_read_only = on";
    fixture.undo(read_only, "postgres.read-only", "ALTER ROLE courier RESET ALL");
    fixture.assert_remedy_works(
        "GRANT CREATE ON SCHEMA postrider TO courier",
        "postgres.schema-rights",
        "REVOKE",
        "",
    );
    fixture.assert_remedy_works(
        "ALTER SEQUENCE postrider.outbox_seq CACHE 20",
        "postgres.sequence",
        "ALTER",
        "",
    );
    let newer = "INSERT INTO postrider.migration (part, version) VALUES ('', 999)";
    fixture.undo(
        newer,
        "source.newer-schema",
        "DELETE FROM postrider.migration WHERE version = 999",
    );
    fixture.configure(&format!("{FEED}\nconnections = 30"));
    fixture.assert_remedy_works(
        "ALTER ROLE courier CONNECTION LIMIT 20",
        "postgres.connections",
        "ALTER",
        "",
    );

    fixture.connect_to(FEED, &fixture.server.url("courier", "shop"));
    assert_eq!(
        installation.expect_all(&["postgres.database"]).get("postgres.fsync", "result"),
        "not-made"
    );
    fixture.run("CREATE DATABASE shop ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0");
    installation.expect("postgres.encoding");
    fixture.connect_to(FEED, "postgres://courier@127.0.0.1:1/postgres");
    installation.expect_saying("net.connect", "correct its host and port");
    fixture.configure(FEED);
    installation.expect_healthy();
    // A label of this length fails without a question to any name server.
    fixture.connect_to(FEED, &format!("postgres://courier@{}.invalid/postgres", "a".repeat(70)));
    installation.expect("net.name");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn causes_in_settings_and_transactions_are_named() {
    let mut fixture = Fixture::start(Version::V18, FEED);
    for (id, name) in [("postgres.fsync", "fsync"), ("postgres.autovacuum", "autovacuum")] {
        fixture.assert_remedy_works(
            &format!("ALTER SYSTEM SET {name} = off; SELECT pg_reload_conf()"),
            id,
            "ALTER",
            "",
        );
    }
    let lazy = "ALTER DATABASE postgres SET synchronous_commit = off";
    fixture.assert_remedy_works(lazy, "postgres.synchronous-commit", "ALTER", "");
    let bound = "ALTER ROLE postgres SET idle_in_transaction_session_timeout";
    fixture.run(&format!("{bound} = 0"));
    let remedy = fixture.installation.expect("postgres.timeouts");
    assert_says(&remedy, "ALTER ROLE");
    assert_says(
        &fixture.run(extract_between(&remedy, "SELECT", "")),
        "idle_in_transaction_session_timeout",
    );
    fixture.run(&format!("{bound} = '30s'"));
    fixture.installation.expect_healthy();

    fixture.installation.args = vec!["--transaction-age", "0s"];
    fixture.assert_remedy_works(
        "BEGIN; PREPARE TRANSACTION 'it''s'",
        "postgres.prepared",
        "ROLLBACK",
        "",
    );
    let with_event = format!("BEGIN; {APPEND}; PREPARE TRANSACTION 'left'");
    fixture.follow(
        &with_event,
        "postgres.open-transaction",
        "COMMIT PREPARED",
        "COMMIT PREPARED 'left'",
    );
    fixture.installation.args.clear();

    let restart = format!("{APPEND}; {APPEND}; SELECT setval('postrider.outbox_seq', 1)");
    fixture.assert_remedy_works(&restart, "postgres.numbers", "SELECT", "");
    fixture.run(
        "CREATE TABLE orders (id integer PRIMARY KEY);
        SELECT postrider.setup_feed('orders', outbox => 'outbox')",
    );
    let disable = "ALTER TABLE orders DISABLE TRIGGER postrider_inserted";
    fixture.assert_remedy_works(disable, "postgres.triggers", "SELECT", "");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn causes_in_an_adopted_table_are_named() {
    let fixture = Fixture::start(Version::V15, FEED);
    fixture.run(ADOPT);
    fixture.configure(&format!("{FEED}\noutbox = 'events'"));
    assert_eq!(fixture.installation.expect_healthy().get("adopted.limits", "result"), "note");
    let hide = "ALTER TABLE events ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    fixture.assert_remedy_works(hide, "adopted.row-security", "ALTER ROLE", ", or");
    let disable = "ALTER TABLE events DISABLE TRIGGER USER";
    fixture.assert_remedy_works(disable, "adopted.triggers", "SELECT", "");
    let column = "ALTER TABLE events ALTER postrider_xid";
    fixture.undo(
        &format!("{column} DROP NOT NULL"),
        "adopted.columns",
        &format!("{column} SET NOT NULL"),
    );
    let give = "ALTER TABLE events OWNER TO";
    fixture.assert_remedy_works(&format!("{give} courier"), "postgres.rights", "ALTER", ",");
    let share = format!("{give} courier; GRANT ALL ON events, events_postrider_seq_seq TO keeper");
    fixture.undo(&share, "adopted.owner", &format!("{give} keeper"));

    fixture.configure(&format!("{WAL}\noutbox = 'events'"));
    fixture.init();
    fixture.installation.expect_healthy();
    fixture.run("ALTER TABLE events RENAME type TO kind");
    fixture.run(
        &extract_between(&fixture.installation.expect("wal.columns"), "SELECT", ";")
            .replace("a_column", "kind"),
    );
    fixture.installation.expect_healthy();

    fixture.configure(&format!("{FEED}\noutbox = 'events'"));
    let swap = "CREATE TABLE fresh (LIKE events INCLUDING ALL); ALTER TABLE events RENAME TO old;
        ALTER TABLE fresh RENAME TO events";
    fixture.assert_remedy_works(swap, "adopted.replaced", "SELECT", "");

    fixture.run(NUMBERED);
    fixture.configure(&format!("{FEED}\noutbox = 'numbered'"));
    fixture.run(extract_between(&fixture.installation.expect("adopted.index"), "CREATE INDEX", ""));
    fixture.installation.expect_healthy();
}

#[test]
#[ignore = "slow, needs: postgres"]
fn causes_in_the_publication_and_the_slot_are_named() {
    let fixture = Fixture::start(Version::V15, WAL);
    fixture.installation.expect_healthy();
    let alter = "ALTER PUBLICATION postrider_outbox";
    fixture.assert_remedy_works(
        "DROP PUBLICATION postrider_outbox",
        "publication.missing",
        "CREATE",
        "",
    );
    for (change, id) in [
        ("DROP TABLE postrider.outbox", "publication.table"),
        ("SET (publish = 'delete')", "publication.inserts"),
        ("SET (publish_via_partition_root = false)", "publication.root"),
    ] {
        fixture.assert_remedy_works(&format!("{alter} {change}"), id, "ALTER", ";");
    }
    let filter = format!("{alter} SET TABLE postrider.outbox WHERE (seq > 5)");
    fixture.assert_remedy_works(&filter, "publication.filter", "ALTER", "");
    fixture.assert_remedy_works(
        "ALTER ROLE courier NOREPLICATION",
        "wal.replication-right",
        "ALTER",
        "`",
    );

    let segment =
        fixture.run("SELECT relid FROM pg_partition_tree('postrider.outbox') WHERE isleaf LIMIT 1");
    let set = format!("ALTER TABLE {segment} SET");
    fixture.undo(&format!("{set} UNLOGGED"), "wal.unlogged", &format!("{set} LOGGED"));

    let create = |name| format!("SELECT pg_create_physical_replication_slot('{name}')");
    let drop = format!("SELECT pg_drop_replication_slot('{SLOT}')");
    fixture.follow(&create(SLOT), "slot.foreign", "set `slot` to another name", &drop);
    let fill = format!("{}; {}", create("one"), create("two"));
    fixture.undo(&fill, "slot.room", "SELECT pg_drop_replication_slot('one')");

    let pooler =
        PgBouncer::start(&fixture.server.url("postgres", "postgres"), &[]).expect("a pooler");
    fixture.connect_to(WAL, &pooler.url("postgres"));
    fixture.installation.expect("wal.pooler");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn causes_in_the_settings_of_the_log_are_named() {
    let fixture = Fixture::start(Version::V18, WAL);
    fixture.installation.expect_healthy();
    for (setting, id) in [
        ("max_slot_wal_keep_size = -1", "wal.keep-size"),
        ("wal_sender_timeout = 0", "wal.sender-timeout"),
        ("idle_replication_slot_timeout = '1h'", "slot.idle-timeout"),
    ] {
        fixture.assert_remedy_works(
            &format!("ALTER SYSTEM SET {setting}; SELECT pg_reload_conf()"),
            id,
            "ALTER",
            "",
        );
    }
    fixture.restart_after("ALTER SYSTEM SET wal_level = replica");
    fixture.restart_after(extract_between(
        &fixture.installation.expect("wal.level"),
        "ALTER",
        " and restart",
    ));
    fixture.installation.expect_healthy();

    fixture.configure(&format!("{WAL}\nmirror_file = 'mirror.json'"));
    fixture.installation.expect_healthy();
    fixture.installation.write_with_mode("mirror.json", "torn", 0o600);
    fixture.installation.expect("wal.mirror");

    fixture.configure(&format!("{WAL}\nmessages = 'events'"));
    fixture.run(extract_between(&fixture.installation.expect("wal.forged-messages"), "GRANT", ""));
    fixture.installation.expect_healthy();
    fixture.restart_after("ALTER SYSTEM SET max_wal_senders = 0");
    fixture.installation.expect("wal.senders");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn causes_around_a_relay_of_the_log_are_named() {
    let fixture = Fixture::start(Version::V18, WAL);
    let installation = &fixture.installation;
    fixture.run(APPEND);
    // The lease must not run out on a busy host.
    let with_relay = |keys| format!("{WAL}\nurl = 'file:url'\n[relay]\n{keys}");
    installation.configure(&with_relay("lease_ttl = '60s'\nprune_every = '1s'"), TO_FILE);
    let relay = installation.deliver(1);
    eventually("the relay also leads retention", || {
        (fixture.run("SELECT count(*) FROM postrider.lease") == "2").then_some(())
    });
    installation.await_clean();
    fixture.configure(FEED);
    installation.expect_saying("relays.kind", "the same [source] kind");
    fixture.configure(WAL);
    installation.await_clean();
    installation.configure(&with_relay("group = 'other'"), TO_FILE);
    eventually("the slot is read", || {
        (fixture.run("SELECT count(active_pid) FROM pg_replication_slots") == "1").then_some(())
    });
    installation.expect_saying("slot.reader", "stop that reader");
    stop(relay);
    installation.await_clean();

    fixture.configure(WAL);
    let drop_slot = &format!("SELECT pg_drop_replication_slot('{SLOT}')");
    eventually("the slot is free", || fixture.server.psql("postgres", drop_slot).ok());
    assert!(installation.expect("slot.lost").starts_with("start postrider run"));
    fixture.run("BEGIN; CREATE TABLE slow (); PREPARE TRANSACTION 'slow'");
    let _relay = installation.home.start(&["run"]);
    let report = installation.await_finding("slot.forming");
    assert_says(report.get("slot.forming", "remedy"), "end the oldest transaction");
    fixture.run("COMMIT PREPARED 'slow'");
    installation.await_clean();
}

#[test]
#[ignore = "slow, needs: postgres"]
fn the_doctor_writes_nothing() {
    for source in [FEED, WAL] {
        let fixture = Fixture::start(Version::V15, source);
        fixture.run(APPEND);
        stop(fixture.installation.deliver(1));
        fixture.run(APPEND);
        // Every write gets a transaction id; without autovacuum, nobody else draws one.
        fixture.restart_after("ALTER SYSTEM SET autovacuum = off");
        let facts = "SELECT pg_current_snapshot(), array_agg(confirmed_flush_lsn)
            FROM pg_replication_slots";
        let before = fixture.run(facts);
        assert_eq!(fixture.installation.examine().get("letters.parked", "result"), "passed");
        assert_eq!(fixture.run(facts), before, "{source}");
    }
}

#[test]
#[ignore = "slow, needs: postgres"]
fn causes_in_the_login_over_tls_are_named() {
    let fixture = Fixture::launch(Options::new(Version::V15).tls().password(SECRET), FEED);
    let authority = fixture.server.certificate_authority().expect("TLS");
    let trusting = format!("{FEED}\nca_file = '{}'", authority.display());
    let url = format!("{}?sslmode=verify-full", fixture.server.url("courier", "postgres"));
    fixture.init();
    fixture.run("SELECT postrider.grant_relay('courier')");
    fixture.connect_to(&trusting, &url.replace(SECRET, &SECRET.repeat(2)));
    fixture.installation.expect_saying("net.login", "correct the user and password");
    fixture.connect_to(&trusting, &url);
    fixture.installation.expect_healthy();
    fixture.connect_to(FEED, &url);
    fixture.installation.expect_saying("tls.trust", "set ca_file");
    fixture.connect_to(&trusting, &url);
    assert_eq!(fixture.installation.expect_healthy().get("tls.days-left", "result"), "passed");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn fix_creates_a_missing_publication() {
    let fixture = Fixture::start(Version::V15, WAL);
    fixture.run("DROP PUBLICATION postrider_outbox");
    let home = &fixture.installation.home;
    let fix = |file| home.postrider(&["doctor", "--fix", "--yes", "--config", file]);
    fix("postrider.toml").expect(1).expect_stderr(&["could not create the publication"]);
    assert!(fix("owner.toml").expect(0).out.contains("fixed: create the publication"));
    fixture.installation.expect_healthy();

    fixture.run("REVOKE ALL ON DATABASE postgres FROM PUBLIC");
    home.postrider(&["status"]).expect(3).expect_stderr(&["GRANT CONNECT"]);
}

/// Field reports 11 and 16. The relay now survives both, so the doctor must fall silent.
#[test]
#[ignore = "slow, needs: postgres"]
fn causes_under_a_running_relay_are_named_only_while_they_last() {
    let fixture = Fixture::start(Version::V15, WAL);
    fixture.run("ALTER ROLE courier SET idle_session_timeout = '200ms'");
    fixture.run(APPEND);
    let _relay = fixture.installation.deliver(1);
    fixture.installation.await_clean();

    let alter = "ALTER PUBLICATION postrider_outbox";
    fixture.run(&format!("{alter} SET TABLE postrider.outbox (xid, seq)"));
    fixture.run(APPEND);
    let report = fixture.installation.examine();
    let remedy = extract_between(report.get("publication.filter", "remedy"), "ALTER", "");
    fixture.run(&remedy.replace(", then", &format!("; {alter}")));
    let events = fixture.installation.home.path("events.jsonl");
    eventually("the event arrives", || {
        (std::fs::read_to_string(&events).ok()?.lines().count() >= 2).then_some(())
    });
    fixture.installation.await_clean();
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_relay_that_cannot_read_or_write_is_named_beside_its_cause() {
    let check = |right: &str, id: &str| {
        let fixture = Fixture::start(Version::V15, FEED);
        let source = format!("{FEED}\nurl = 'file:url'");
        let (_relay, address) = fixture.installation.start_listening(":", &source, TO_FILE);
        fixture.run(APPEND);
        fixture.installation.await_published(1);
        fixture.run(&format!("REVOKE {right} FROM courier; {APPEND}"));
        await_unready(address);
        let report = fixture.installation.await_finding(id);
        fixture.run(extract_between(report.get("postgres.rights", "remedy"), "SELECT", ""));
        fixture.installation.await_clean();
    };
    std::thread::scope(|scope| {
        scope.spawn(|| check("EXECUTE ON FUNCTION postrider.outbox_read", "relay.reading"));
        scope.spawn(|| check("UPDATE ON postrider.checkpoint", "relay.checkpoints"));
    });
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_walsender_that_keeps_failing_is_named() {
    let fixture = Fixture::start(Version::V15, WAL);
    let source = format!("{WAL}\nurl = 'file:url'");
    let (_relay, address) = fixture.installation.start_listening(":", &source, TO_FILE);
    fixture.run(&format!("CREATE TABLE enough (); {APPEND}"));
    fixture.installation.await_published(1);
    // It ends by itself, so that a failed test does not wait for it for ever.
    let kill = "DO $$ BEGIN FOR turn IN 1..2000 LOOP EXIT WHEN EXISTS (SELECT FROM enough);
        PERFORM pg_terminate_backend(active_pid) FROM pg_replication_slots;
        PERFORM pg_sleep(0.05); END LOOP; END $$";
    std::thread::scope(|scope| {
        scope.spawn(|| fixture.run(kill));
        await_unready(address);
        fixture.installation.await_finding("relay.reading");
        fixture.installation.expect_saying("relay.reading", "correct the reported cause");
        fixture.run("INSERT INTO enough DEFAULT VALUES");
    });
    fixture.run(APPEND);
    fixture.installation.await_published(2);
    fixture.installation.await_clean();
}
