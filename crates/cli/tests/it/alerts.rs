//! Alerts on real faults, and their silence in health, with the real binary and a real Prometheus.
//!
//! Invariant: no alert is active before its fault.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use postrider_servers::postgres::{Options, Server, Shutdown, Version};
use postrider_store_sqlite::rusqlite::Connection;

use crate::harness::{
    DEADLINE, Home, NO_CLOUD_METADATA, RunningProcess, eventually, parse_address, send_http,
};
use crate::names::check_metrics;
use crate::prometheus::{Monitor, RULES, SQLITE_TO_FILE, build_options};

/// The events that a normal load appends to each outbox in a second.
const LOAD_RATE: u64 = 100;

fn find_admin(relay: &RunningProcess) -> SocketAddr {
    parse_address(&relay.wait_for_line("metrics and health at"))
}

/// Starts a relay and a Prometheus that has seen it healthy.
fn start_watched(home: &Home) -> (RunningProcess, SocketAddr, Monitor) {
    let relay = home.start(&["run", "--init"]);
    let admin = find_admin(&relay);
    let monitor = Monitor::start(admin);
    monitor.wait_for_quiet();
    (relay, admin, monitor)
}

/// Makes a database, and the configuration of a relay from its outbox to a file.
fn create_outbox(server: &Server, database: &str, source: &str) -> Home {
    server.psql("postgres", &format!("CREATE DATABASE {database}")).expect("a database");
    let home = Home::new();
    let source = format!("url = '{}'\n{source}", server.url("postgres", database));
    let config = SQLITE_TO_FILE.replace("kind = 'sqlite'\nurl = 'app.db'", &source);
    home.write("postrider.toml", config + "from = 'oldest'");
    home.postrider(&["init"]).expect(0);
    home
}

fn append(server: &Server, database: &str, count: u64) {
    let call = "postrider.append('k' || n, 't', 'T', repeat('x', 500))";
    let sql = format!("SELECT count({call}) FROM generate_series(1, {count}) AS n");
    server.psql(database, &sql).expect("appended");
}

#[test]
#[ignore = "slow, needs: prometheus"]
fn a_dead_receiver_raises_outage_and_lag_and_only_a_pause_of_the_sink_ends_the_lag_alert() {
    let home = Home::with_outbox();
    // The port is open at first, because a relay that fails its first check raises an alert.
    let port = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let at = port.local_addr().expect("an address");
    let sink = format!("'webhook'\nurl = 'http://{at}/'\nallow_private = true\nunsigned = true");
    home.write("postrider.toml", SQLITE_TO_FILE.replace("'jsonl'\npath = 'events.jsonl'", &sink));
    let (_relay, _, monitor) = start_watched(&home);
    drop(port);
    home.postrider(&["pause", "--sink", "webhook", "--key", "other"]).expect(0);
    monitor.wait_for("postrider_pauses == 1");
    home.append(&["a", "b", "c", "d", "e"].map(|key| (key, "First")));
    monitor.wait_for_alert("PostriderSinkOutage");
    monitor.wait_for_alert("PostriderLagHigh");
    home.postrider(&["pause", "--sink", "webhook"]).expect(0);
    monitor.wait_for(
        "postrider_lag_seconds > 3 and on () postrider_ready == 1 \
         unless on () ALERTS{alertname!='PostriderPaused'}",
    );
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn a_due_event_that_cannot_move_raises_an_alert_and_a_rate_limit_none() {
    let server = Options::new(Version::V18).launch().expect("a server");
    let run = |sql: &str| server.psql("shop", sql).expect(sql);
    let home = create_outbox(&server, "shop", "kind = 'postgres-feed'");
    home.write("postrider.toml", home.read_lines("postrider.toml") + "max_rate = 1");
    let (_relay, _, monitor) = start_watched(&home);
    append(&server, "shop", 1_000);
    run("CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no''; END';
        CREATE TRIGGER refuse BEFORE DELETE ON postrider.outbox_later EXECUTE FUNCTION refuse();
        SELECT postrider.append_json_at(now(), 'k', 't', 'T', '{}')");
    monitor.wait_for_alert("PostriderEventsOverdue");
    monitor.wait_for(
        "postrider_lag_seconds > 3 \
         unless on () ALERTS{alertname!~'Postrider(EventsOverdue|NeedsAttention)'}",
    );
}

#[test]
#[ignore = "slow, needs: prometheus"]
fn retention_that_is_far_behind_raises_an_alert_and_fails_the_status() {
    let home = Home::with_outbox();
    let relay = "from = 'oldest'\n[relay]\nprune_every = '1s'\nprune_batch = 1\n";
    home.write("postrider.toml", format!("{SQLITE_TO_FILE}{relay}"));
    let (_relay, _, monitor) = start_watched(&home);
    let database = Connection::open(home.path("app.db")).expect("opened");
    database.busy_timeout(DEADLINE).expect("set");
    // Ten batches a second need half an hour for these events of the year 2001.
    let fill =
        "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION SELECT n + 1 FROM numbers LIMIT 18000)
        INSERT INTO postrider_outbox (partition, at_ms, id, key, topic, type, content_type, payload)
        SELECT 0, 1000000000000 + n, randomblob(16), 'k', 't', 'T', 'text/plain', x'' FROM numbers";
    database.execute(fill, []).expect("filled");
    monitor.wait_for_alert("PostriderRetentionBehind");
    eventually("the status names the problem", || {
        let status = home.postrider(&["status", "--check"]);
        (status.code == Some(1) && status.out.contains("raise prune_batch")).then_some(())
    });
    home.postrider(&["prune"]).expect(0);
    monitor.wait_for("postrider_retention_behind == 0");
}

#[test]
#[ignore = "slow, needs: prometheus"]
fn a_forgotten_pause_and_drain_raise_their_own_alerts() {
    let home = Home::with_outbox();
    home.write("postrider.toml", SQLITE_TO_FILE);
    let (_relay, _, monitor) = start_watched(&home);
    let status = home.postrider(&["status", "--json"]).expect(0).json();
    let relay = status["partitions"][0]["lease"]["holder"].as_str().expect("a holder");
    home.postrider(&["pause", "--sink", "jsonl"]).expect(0);
    // Without another relay, the drain would leave nobody to deliver.
    let other = home.start(&["run"]);
    monitor.wait_for("postrider_relays == 2 and postrider_partitions == 8");
    home.postrider(&["drain", relay]).expect(0);
    monitor.wait_for_alert("PostriderPaused");
    monitor.wait_for_alert("PostriderDrained");
    assert_eq!(monitor.query("postrider_ready == 0").len(), 1);
    assert!(monitor.query("ALERTS{alertname='PostriderNotReady'}").is_empty());
    home.postrider(&["resume"]).expect(0);
    home.postrider(&["resume", "--relay", relay]).expect(0);
    other.send_signal(rustix::process::Signal::TERM);
    monitor.wait_for_quiet();
}

#[test]
#[ignore = "needs a release's binary"]
fn a_relay_of_another_version_raises_an_alert() {
    let home = Home::with_outbox();
    home.write("postrider.toml", SQLITE_TO_FILE);
    let mut command = Command::new(std::env::var_os("POSTRIDER_OLD_BINARY").expect("a binary"));
    command.arg("run").current_dir(home.path("")).env_clear().envs(NO_CLOUD_METADATA);
    let relays = [home.start(&["run"]), RunningProcess::spawn(command)];
    let monitor = Monitor::start_with(&build_options(&relays.each_ref().map(find_admin)));
    monitor.wait_for_alert("PostriderVersionsDiffer");
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn a_lost_mirror_and_an_unread_slot_raise_alerts() {
    let options = Options::new(Version::V18).setting("max_slot_wal_keep_size = '16MB'");
    let server = options.launch().expect("a server");
    let run = |sql: &str| server.psql("shop", sql).expect(sql);
    let folder = tempfile::tempdir().expect("a folder");
    let mirror = folder.path().join("checkpoints.json");
    let source = format!("kind = 'postgres-wal'\nmirror_file = '{}'", mirror.display());
    let home = create_outbox(&server, "shop", &source);
    let (_relay, admin, monitor) = start_watched(&home);
    append(&server, "shop", 1);
    monitor
        .wait_for("postrider_confirmed_events == 1 and on () postrider_wal_mirror_behind_seconds");
    check_metrics(
        admin,
        &["_read_", "_snapshot_", "_table_", "_tables_", "_cosmos_", "_expires", "_servicebus_"],
    );

    std::fs::rename(folder.path(), home.path("moved")).expect("moved");
    append(&server, "shop", 1);
    monitor.wait_for_alert("PostriderMirrorBehind");

    run("ALTER SYSTEM SET max_wal_senders = 0");
    server.restart(Shutdown::Immediate).expect("restarted");
    let is_nearly_lost = "SELECT pg_current_wal_lsn() - restart_lsn > 4 * safe_wal_size
        FROM pg_replication_slots";
    while run(is_nearly_lost) == "f" {
        run("SELECT pg_logical_emit_message(true, 'other', repeat('x', 2000000))");
    }
    monitor.wait_for_alert("PostriderSlotNearlyLost");
    monitor.wait_for_alert("PostriderSlotUnusable");
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn a_dropped_key_and_a_recreated_table_raise_alerts_and_fail_the_checks() {
    let server = Options::new(Version::V15).launch().expect("a server");
    let run = |sql: &str| server.psql("postgres", sql).expect(sql);
    run("CREATE TABLE kept (id int PRIMARY KEY); CREATE TABLE item (id int PRIMARY KEY)");
    let home = Home::new();
    let source = format!(
        "kind = 'postgres-changes'\nurl = '{}'\ncapture_new_tables = false\n[[source.table]]\n\
         name = 'public.*'",
        server.url("postgres", "postgres")
    );
    home.write(
        "postrider.toml",
        SQLITE_TO_FILE.replace("kind = 'sqlite'\nurl = 'app.db'", &source),
    );
    let (_relay, admin, monitor) = start_watched(&home);
    monitor.wait_for("postrider_snapshot_tables == 0");

    run("ALTER TABLE kept DROP CONSTRAINT kept_pkey");
    run("DROP TABLE item; CREATE TABLE item (id int PRIMARY KEY)");
    monitor.wait_for_alert("PostriderWritesBlocked");
    monitor.wait_for_alert("PostriderTablesNotCaptured");
    let (code, reasons) = send_http(admin, "GET /readyz", "");
    assert!(code == 503 && reasons.contains("public.item"), "{code} {reasons}");
    let remedy = "ALTER TABLE public.kept REPLICA IDENTITY FULL";
    for command in [&["status", "--check"][..], &["doctor"]] {
        let text = home.postrider(command).expect(1).out;
        assert!(text.contains(remedy) && text.contains("public.item"), "{text}");
    }
    run("INSERT INTO kept VALUES (1)");
    eventually("the other table is delivered", || {
        home.read_lines("events.jsonl").contains("kept.insert").then_some(())
    });

    run(remedy);
    home.postrider(&["init"]).expect(0);
    monitor.wait_for("postrider_ready == 1 and on () postrider_tables_blocked == 0");
}

fn read_seconds(variable: &str) -> u64 {
    std::env::var(variable).map_or(3, |text| text.parse().expect("a number of seconds"))
}

/// Four outboxes share a server: feed and log, each idle and under load. Two relays share each of
/// the loaded ones. All processes start at once, so a later build does not disturb a long run.
#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn no_alert_fires_when_idle_or_under_normal_load() {
    let [idle, load] = ["POSTRIDER_IDLE_SECONDS", "POSTRIDER_LOAD_SECONDS"].map(read_seconds);
    let options = Options::new(Version::V18).setting("max_slot_wal_keep_size = '1GB'");
    let server = options.launch().expect("a server");
    let mut options = build_options(&[]);
    options.rules = RULES.to_owned();
    options.interval = Duration::from_secs(if idle < 60 { 1 } else { 5 });
    let mut homes = Vec::new();
    let mut relays = Vec::new();
    for (name, count) in [("idle_feed", 1), ("idle_wal", 1), ("load_feed", 2), ("load_wal", 2)] {
        let wal = format!("kind = 'postgres-wal'\nslot = '{name}'");
        let source = if name.ends_with("wal") { &wal } else { "kind = 'postgres-feed'" };
        let home = create_outbox(&server, name, source);
        for _ in 0..count {
            let relay = home.start(&["run"]);
            options.targets.push((format!("postrider_{name}"), find_admin(&relay)));
            relays.push(relay);
        }
        homes.push(home);
    }
    let monitor = Monitor::start_with(&options);
    monitor.wait_for_quiet();

    let began = Instant::now();
    let sleep_until = |second| {
        std::thread::sleep(Duration::from_secs(second).saturating_sub(began.elapsed()));
    };
    for second in 1..=load {
        append(&server, "load_feed", LOAD_RATE);
        append(&server, "load_wal", LOAD_RATE);
        sleep_until(second);
    }
    let loaded = began.elapsed().as_secs();
    sleep_until(idle);
    let events = 2 * load * LOAD_RATE;
    monitor.wait_for(&format!("sum(postrider_published_total) >= {events}"));
    monitor.wait_for_quiet();

    let seconds = began.elapsed().as_secs();
    eprintln!("{seconds} s in all; {events} events appended in the first {loaded} s");
    let active = print_figures(&monitor, seconds);
    assert!(!active.contains("firing"), "{active}");
    // The silence counts only if the rules were still being evaluated.
    relays.clear();
    monitor.wait_for("ALERTS{alertname='PostriderRelayDown'}");
}

/// Prints what Prometheus saw in the last `seconds`. Returns the alerts that were pending or fired.
fn print_figures(monitor: &Monitor, seconds: u64) -> String {
    let show = |title: &str, query: &str| {
        let samples = monitor.query(&query.replace("[]", &format!("[{seconds}s]")));
        let lines = samples.iter().map(|one| format!("\n  {} {}", one["metric"], one["value"][1]));
        let text = lines.collect::<Vec<_>>().concat();
        eprintln!("{title}:{}", if text.is_empty() { " none" } else { &text });
        text
    };
    show("scrapes", "sum(count_over_time(up[]))");
    show("failed scrapes", "sum(count_over_time(up[]) - sum_over_time(up[]))");
    show("events confirmed", "sum by (job) (postrider_published_total)");
    show("highest lag in seconds", "max by (job) (max_over_time(postrider_lag_seconds[]))");
    let active = "sum by (job, alertname, alertstate) (count_over_time(ALERTS[]))";
    show("evaluations with a pending or firing alert", active)
}
