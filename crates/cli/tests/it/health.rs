//! The table of causes in docs/operations/monitoring.md, cell by cell, with the real binary.
//!
//! Invariant: no sign shows before its cause.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use postrider_servers::postgres::{Options, Server, Version};

use crate::harness::{DEADLINE, Home, RunningProcess, eventually, parse_address, send_http};
use crate::prometheus::Monitor;

const PAGE: &str = include_str!("../../../../docs/operations/monitoring.md");
const TO_FILE: &str = "kind = 'jsonl'\npath = 'events.jsonl'";
const PREPARE: &str = "CREATE ROLE courier LOGIN REPLICATION; CREATE ROLE keeper IN ROLE postgres;
    SET ROLE keeper; CREATE TABLE events (id uuid DEFAULT gen_random_uuid(), key text DEFAULT 'k',
        topic text DEFAULT 't', type text DEFAULT 'T', payload text DEFAULT '',
        created_at timestamptz DEFAULT now());
    SELECT postrider.adopt_table('events', add_columns => true); RESET ROLE;
    SELECT postrider.grant_relay('courier')";
const APPEND: &str = "INSERT INTO events DEFAULT VALUES";

/// A relay that has delivered one event of an adopted table.
struct Fixture {
    relay: RunningProcess,
    admin: SocketAddr,
    home: Home,
    server: Server,
}

fn configure(server: &Server, role: &str, source: &str, sink: &str) -> Home {
    let home = Home::new();
    let url = server.url(role, "postgres");
    let text = format!(
        "[source]\nurl = '{url}'\n{source}\n[admin]\nlisten = '127.0.0.1:0'\n\
         [[sink]]\nfrom = 'oldest'\n{sink}\n"
    );
    home.write("postrider.toml", text);
    home
}

fn describe_source(kind: &str) -> String {
    format!("kind = '{kind}'\noutbox = 'events'")
}

impl Fixture {
    fn start(kind: &str, sink: &str) -> Self {
        let server = Options::new(Version::V15).launch().expect("a server");
        let init = |source: &str| configure(&server, "postgres", source, sink).postrider(&["init"]);
        init("kind = 'postgres-feed'").expect(0);
        server.psql("postgres", PREPARE).expect("prepared");
        init(&describe_source(kind)).expect(0);
        let home = configure(&server, "courier", &describe_source(kind), sink);
        let relay = home.start(&["run"]);
        let admin = parse_address(&relay.wait_for_line("metrics and health at"));
        let fixture = Self { relay, admin, home, server };
        fixture.run(APPEND);
        let confirmed = "SELECT sum(published) FROM postrider.checkpoint";
        eventually("the event is confirmed", || (fixture.run(confirmed) == "1").then_some(()));
        fixture
    }

    fn run(&self, sql: &str) -> String {
        self.server.psql("postgres", sql).expect(sql)
    }

    /// Returns which of a row's four signs show, and all that was looked at.
    fn find_signs(&self, cells: &[&str]) -> ([bool; 4], String) {
        let (code, reasons) = send_http(self.admin, "GET /readyz", "");
        let status = self.home.postrider(&["status", "--check"]);
        let output = status.out + &status.err;
        let metrics = send_http(self.admin, "GET /metrics", "").1;
        let log = self.relay.output();
        let signs = [
            code == 503 && reasons.contains(cells[0]),
            status.code != Some(0) && output.contains(cells[1]),
            is_firing(cells[2], &metrics),
            log.contains(cells[3]),
        ];
        (signs, [reasons, output, metrics].join("\n"))
    }

    /// Checks the page's row for `cause` before and after `fault`, which must also raise `alert`.
    fn check<T>(&self, cause: &str, alert: &str, fault: impl FnOnce() -> T) {
        let monitor = Monitor::start(self.admin);
        let row = PAGE.lines().find(|line| line.starts_with(&format!("| {cause}")));
        let cells = row.expect("a row of the page").split('|').skip(3).take(4);
        let cells: Vec<&str> = cells.map(|cell| cell.trim().trim_matches('`')).collect();
        self.wait_for(&cells, [false; 4]);
        let _kept = fault();
        self.wait_for(&cells, [true; 4]);
        monitor.wait_for_alert(&format!("Postrider{alert}"));
    }

    fn wait_for(&self, cells: &[&str], expected: [bool; 4]) {
        let until = Instant::now() + 2 * DEADLINE;
        loop {
            let (signs, seen) = self.find_signs(cells);
            if signs == expected {
                return;
            }
            assert!(Instant::now() < until, "{cells:?} show as {signs:?}:\n{seen}");
            std::thread::sleep(Duration::from_secs(3));
        }
    }
}

/// Evaluates `name > number` or `name == number`.
fn is_firing(alert: &str, metrics: &str) -> bool {
    let [name, operator, bound] = alert.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{alert:?} is no alert");
    };
    let bound: f64 = bound.parse().expect("a number");
    let samples = metrics.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
    let mut values = samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    values
        .any(|value| if operator == ">" { value > bound } else { value.total_cmp(&bound).is_eq() })
}

/// Checks a cause that one script of the superuser makes. An event follows it.
fn check_after(cause: &str, alert: &str, kind: &str, sql: &str) {
    let fixture = Fixture::start(kind, TO_FILE);
    fixture.check(cause, alert, || [sql, APPEND].map(|sql| fixture.run(sql)));
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn a_refused_login_shows_everywhere() {
    let sql = "ALTER ROLE courier NOLOGIN; COMMIT;
        SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'courier'";
    check_after("the database refuses the login", "NotReady", "postgres-feed", sql);
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn refused_reads_show_everywhere() {
    let sql = "REVOKE EXECUTE ON FUNCTION postrider.events_read FROM courier";
    check_after("reads are refused", "SourceStalled", "postgres-feed", sql);
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn an_emptied_publication_shows_everywhere() {
    let sql = "ALTER PUBLICATION postrider_events DROP TABLE events";
    check_after("PostgreSQL's log can't be read", "SourceStalled", "postgres-wal", sql);
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn row_security_shows_everywhere() {
    let sql = "ALTER TABLE events ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    check_after("row security hides events", "RowsUnaccounted", "postgres-feed", sql);
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn an_unread_row_without_a_time_shows_everywhere() {
    let sql = "INSERT INTO events (postrider_seq, created_at) OVERRIDING SYSTEM VALUE
        VALUES (500, NULL)";
    check_after("pending events do not arrive", "SourceStalled", "postgres-feed", sql);
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn failing_checkpoints_show_everywhere() {
    let sql = "REVOKE UPDATE ON postrider.checkpoint FROM courier";
    check_after("checkpoints fail", "CheckpointsFailing", "postgres-feed", sql);
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn a_halted_sink_shows_everywhere() {
    let fixture = Fixture::start("postgres-feed", &format!("{TO_FILE}\non_failure = 'halt'"));
    fixture.check("a sink is halted", "SinkHalted", || {
        fixture.run("INSERT INTO events (id) VALUES (NULL)")
    });
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn a_sink_that_confirms_nothing_shows_everywhere() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("events.jsonl");
    let sink = format!("kind = 'jsonl'\npath = '{}'", path.display());
    let fixture = Fixture::start("postgres-feed", &sink);
    fixture.check("the sink confirms nothing", "NoProgress", || {
        drop(folder);
        fixture.run(APPEND)
    });
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn a_relay_of_another_kind_in_the_group_shows_everywhere() {
    let fixture = Fixture::start("postgres-feed", TO_FILE);
    fixture.run("CREATE PUBLICATION postrider_events FOR TABLE events");
    let other = configure(&fixture.server, "courier", &describe_source("postgres-wal"), TO_FILE);
    fixture.check("relays of one group", "NotReady", || {
        let relay = other.start(&["run"]);
        fixture.relay.wait_for_line("worker ended");
        fixture.run("INSERT INTO events (key) SELECT generate_series(1, 100)");
        relay
    });
}
