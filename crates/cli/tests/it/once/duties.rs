//! `run --once` does what a steady relay does besides delivering, or its exit code says so.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_servers::postgres::{Options, Server, Version};
use postrider_servers::{cosmos, mysql};
use postrider_store_sqlite::rusqlite::Connection;

use super::{KEYS, configure, list_numbers, open_writer};
use crate::harness::{Home, Receiver, eventually};

const EVENTS_OF_A_ROUND: u64 = 8;
const ALL_TABLES: &str = "[[source.table]]\nname = 'public.*'";
/// Writes 1 MB of log, and a point up to which the server can free it.
const NOISE: &str = "SELECT pg_logical_emit_message(false, 'x', repeat('x', 1000000)); CHECKPOINT;";
const KEPT_LOG: &str = "SELECT coalesce(max(pg_current_wal_lsn() - restart_lsn), 0)
    FROM pg_replication_slots";

/// A database with a relay's configuration.
struct Site {
    home: Home,
    receiver: Receiver,
}

impl Site {
    fn new(source: &str) -> Self {
        let site = Self { home: Home::new(), receiver: Receiver::start() };
        let source = source.replace("FOLDER", &site.home.path("").to_string_lossy());
        configure(&site.home, &source, &site.receiver);
        let quick = "[admin]\nlisten = '127.0.0.1:0'\n[relay]\n".to_owned()
            + if source.contains("cosmos") {
                ""
            } else {
                "retention = '1ms'\nprune_every = '200ms'"
            };
        let text = site.home.read_lines("postrider.toml").replace("[relay]", &quick);
        site.home.write("postrider.toml", text);
        site.home.postrider(&["run", "--once", "--init"]).expect(0);
        site
    }

    /// Writes rounds of events, and delivers each by a steady relay or by a run of its own.
    /// `POSTRIDER_ONCE_RUNS` sets their number. `measure` returns the rows and the bytes of log
    /// that are left.
    fn check(&self, is_steady: bool, append: impl Fn(u64), measure: impl Fn() -> [u64; 2]) {
        let rounds =
            std::env::var("POSTRIDER_ONCE_RUNS").map_or(4, |n| n.parse().expect("a count"));
        let _relay = is_steady.then(|| self.home.start(&["run"]));
        for end in (1..=rounds).map(|round| round * EVENTS_OF_A_ROUND) {
            (end - EVENTS_OF_A_ROUND..end).for_each(&append);
            if is_steady {
                let has_all = || list_numbers(&self.receiver).len() as u64 >= end;
                eventually("the round arrives", || has_all().then_some(()));
                // The relay's duties come once a second, and must keep up with the rounds.
                std::thread::sleep(Duration::from_millis(1_200));
            } else {
                self.home.postrider(&["run", "--once"]).expect(0);
            }
        }
        let mut by_key: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for number in list_numbers(&self.receiver) {
            let own = by_key.entry(number % KEYS).or_default();
            own.extend((!own.contains(&number)).then_some(number));
        }
        for key in 0..KEYS {
            let all = (key..rounds * EVENTS_OF_A_ROUND).step_by(KEYS as usize);
            assert_eq!(by_key[&key], Vec::from_iter(all));
        }
        let [rows, log] = measure();
        println!("steady: {is_steady}; {rounds} rounds left {rows} rows and {log} bytes of log");
        // How far a steady relay has got depends on the machine's load.
        assert!(is_steady || rows <= 2 * EVENTS_OF_A_ROUND && log < 3_000_000);
    }
}

fn ask(server: &Server, sql: &str) -> String {
    server.psql("postgres", sql).expect(sql)
}

fn start(kind: &str, tables: &str) -> (Server, Site) {
    let server = Options::new(Version::V15).launch().expect("a server");
    ask(&server, "CREATE TABLE numbers (id int PRIMARY KEY, n text)");
    let url = server.url("postgres", "postgres");
    let site = Site::new(&format!("kind = '{kind}'\nurl = '{url}'\n{tables}"));
    (server, site)
}

fn compare_on_postgres(kind: &str, tables: &str, insert: &str) {
    let outbox = if tables.is_empty() { "outbox" } else { "changes" };
    let rows = format!("SELECT count(*) FROM postrider.{outbox}");
    for is_steady in [true, false] {
        let (server, site) = start(kind, tables);
        let append = |number: u64| {
            let sql = insert.replace("$KEY", &(number % KEYS).to_string());
            let noise = if number.is_multiple_of(2) { NOISE } else { "" };
            ask(&server, &(sql.replace("$NUMBER", &format!("'#{number}#'")) + noise));
        };
        let measure = || [&rows, KEPT_LOG].map(|sql| ask(&server, sql).parse().expect(sql));
        site.check(is_steady, append, measure);
    }
}

#[test]
#[ignore = "needs: postgres"]
fn runs_leave_as_little_as_a_steady_relay_on_the_feed() {
    compare_on_postgres("postgres-feed", "", "SELECT postrider.append($KEY, 't', 'T', $NUMBER);");
}

#[test]
#[ignore = "needs: postgres"]
fn runs_leave_as_little_as_a_steady_relay_on_the_log() {
    compare_on_postgres("postgres-wal", "", "SELECT postrider.append($KEY, 't', 'T', $NUMBER);");
}

#[test]
#[ignore = "needs: postgres"]
fn runs_leave_as_little_as_a_steady_relay_on_table_changes() {
    let upsert = "INSERT INTO numbers VALUES ($KEY, $NUMBER)
        ON CONFLICT (id) DO UPDATE SET n = excluded.n;";
    compare_on_postgres("postgres-changes", ALL_TABLES, upsert);
}

#[test]
fn runs_leave_as_little_as_a_steady_relay_on_sqlite() {
    for is_steady in [true, false] {
        let site = Site::new("kind = 'sqlite'\nurl = 'FOLDER/app.db'");
        let database = Connection::open(site.home.path("app.db")).expect("opened");
        let sql = "SELECT count(*) FROM postrider_outbox";
        let count = || database.query_row(sql, [], |row| row.get::<_, u32>(0)).expect(sql);
        site.check(is_steady, open_writer(&site.home), || [count().into(), 0]);
    }
}

#[test]
#[ignore = "needs: mysql"]
fn runs_leave_as_little_as_a_steady_relay_on_mysql() {
    for is_steady in [true, false] {
        let database = mysql::shared(mysql::Version::V9).expect("a server");
        let site = Site::new(&format!("kind = 'mysql'\nurl = '{}'", database.url()));
        let sql = "SELECT (SELECT count(*) FROM postrider_outbox) + count(*) FROM postrider_feed";
        let count = || database.sql(sql).expect(sql).trim().parse().expect(sql);
        site.check(is_steady, open_writer(&site.home), || [count(), 0]);
    }
}

/// Cosmos DB counts whole seconds, so quick rounds leave their events to a later run.
#[test]
#[ignore = "needs: cosmos"]
fn runs_deliver_the_same_as_a_steady_relay_on_cosmos() {
    for is_steady in [true, false] {
        let account = cosmos::Cosmos::start().expect("the emulator starts");
        account.create_container("shop", "orders", 2).expect("a container");
        account.create_container("shop", "leases", 1).expect("a container");
        let url = account.connection_string();
        let names = "database = 'shop'\ncontainer = 'orders'";
        let site = Site::new(&format!("kind = 'cosmos'\nurl = '{url}'\n{names}"));
        site.check(is_steady, open_writer(&site.home), || [0, 0]);
    }
}

#[test]
#[ignore = "needs: postgres"]
fn a_run_captures_a_new_table_or_says_that_it_may_not() {
    let (server, site) = start("postgres-changes", ALL_TABLES);
    ask(&server, "CREATE TABLE note (body text PRIMARY KEY); INSERT INTO note VALUES ('#1#')");
    site.home.postrider(&["run", "--once"]).expect(0);
    assert_eq!(list_numbers(&site.receiver), [1]);

    ask(&server, "CREATE TABLE copy AS SELECT '#9#' AS n; INSERT INTO note VALUES ('#2#')");
    site.home.postrider(&["run", "--once"]).expect(7).expect_stderr(&["public.copy", "identity"]);
    let file = site.home.read_lines("postrider.toml");
    site.home
        .write("postrider.toml", file.replace("[source]", "[source]\nexclude = ['public.x*']"));
    site.home.postrider(&["init"]).expect(0);
    ask(&server, "ALTER TABLE copy ADD PRIMARY KEY (n)");
    site.home.postrider(&["run", "--once"]).expect(7).expect_stderr(&["public.copy", "held back"]);
    assert_eq!(list_numbers(&site.receiver), [1, 2]);
    assert!(site.home.postrider(&["init", "--tables"]).out.contains("--approve public.copy"));
}

#[test]
#[ignore = "needs: postgres"]
fn a_run_that_cannot_prune_delivers_and_says_so() {
    let (server, site) = start("postgres-feed", "");
    ask(&server, "DROP FUNCTION postrider.outbox_prune");
    open_writer(&site.home)(1);
    let run = site.home.postrider(&["run", "--once"]);
    run.expect(7).expect_stderr(&["could not delete old events"]);
    assert_eq!(list_numbers(&site.receiver), [1]);
}

#[test]
#[ignore = "needs: postgres"]
fn a_run_beside_a_dump_warns_until_retention_has_waited_for_too_long() {
    for kind in ["postgres-feed", "postgres-wal"] {
        let (server, site) = start(kind, "");
        // A prepared transaction stands for a dump, which holds this lock on every table.
        ask(&server, "BEGIN; LOCK postrider.outbox IN ACCESS SHARE MODE; PREPARE TRANSACTION 'a'");
        let append = open_writer(&site.home);
        let run = || site.home.postrider(&["run", "--once"]);
        let mut numbers = 0..;
        eventually("a segment is due", || {
            numbers.next().map(&append);
            run().expect(0).err.contains("old events stay until a later run").then_some(())
        });
        let status = || site.home.postrider(&["status"]).out;
        assert!(!status().contains("keeps waiting"), "{}", status());

        let age = "UPDATE postrider.lease SET expires_at = expires_at - interval '2 minutes'";
        ask(&server, age);
        run().expect(7).expect_stderr(&["could not delete old events", "a dump"]);
        assert!(status().contains("retention keeps waiting for a dump"), "{}", status());

        ask(&server, "ROLLBACK PREPARED 'a'");
        assert!(!run().expect(0).err.contains("old events stay"));
        assert!(!status().contains("keeps waiting"), "{}", status());
    }
}

#[test]
#[ignore = "needs: postgres"]
fn prune_says_when_it_hides_events_that_it_deletes_later() {
    let (server, site) = start("postgres-feed", "");
    let text = site.home.read_lines("postrider.toml");
    site.home.write("postrider.toml", text.replace("retention = '1ms'", ""));
    let append = open_writer(&site.home);
    let prune = |flags: &[&str]| {
        site.home.postrider(&[&["prune", "--keep", "0s"], flags].concat()).expect(0)
    };
    append(0);
    site.home.postrider(&["run", "--once"]).expect(0);
    append(1);
    assert!(prune(&["--dry-run"]).out.contains("would no longer be readable"));
    assert!(prune(&[]).out.contains("are no longer readable; they stay on disk"));
    assert_eq!(ask(&server, "SELECT count(*) FROM postrider.outbox"), "2");

    site.home.postrider(&["run", "--once"]).expect(0);
    for flags in [&["--json", "--dry-run"][..], &["--json"]] {
        let result = prune(flags).json();
        assert_eq!((&result["events"], &result["hasHiddenEvents"]), (&2.into(), &false.into()));
    }
}
