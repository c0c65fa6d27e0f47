//! What the doctor finds in the configuration, the process, files, SQLite and the consumers.
//!
//! Invariant: no test depends on who runs it; that of a full disk needs user namespaces.

use postrider_store_sqlite::rusqlite::Connection;

use super::installation::{
    Installation, Report, SECRET, SQLITE, TO_FILE, assert_says, extract_between, stop,
};
use crate::harness::{Home, Receiver, eventually};

fn start() -> Installation {
    let installation = Installation::new(Home::with_outbox());
    installation.configure(SQLITE, TO_FILE);
    installation
}

fn run_sql(installation: &Installation, sql: &str) {
    let connection = Connection::open(installation.home.path("app.db")).expect("opened");
    connection.execute_batch(sql).expect(sql);
}

#[test]
fn causes_in_the_configuration_are_named() {
    let installation = start();
    installation.expect_healthy();
    installation.configure(SQLITE, &format!("{TO_FILE}\nfsinc = true"));
    let remedy = installation.expect("config.valid");
    let key = remedy.split('"').nth(1).expect(&remedy);
    installation.configure(SQLITE, &format!("{TO_FILE}\n{key} = true"));
    installation.expect_healthy();

    let to_redis = "kind = 'redis'\nurl = 'redis://redis.example'";
    installation.configure(SQLITE, to_redis);
    assert_eq!(
        installation.expect_all(&["config.plain-text"]).get("net.connect", "result"),
        "not-made"
    );

    let with_token = |value: &str| {
        let admin = format!("[admin]\nviewer_token = '{value}'");
        installation
            .home
            .write("postrider.toml", format!("[source]\n{SQLITE}\n{admin}\n[[sink]]\n{TO_FILE}"));
    };
    let token = SECRET.repeat(5);
    with_token(&token);
    assert!(installation.expect("config.secret").contains("file:PATH"));
    with_token("file:token");
    let report = installation.expect_all(&["config.reference"]);
    assert_eq!(report.get("source.schema", "result"), "passed", "the source is still checked");
    installation.write_with_mode("token", &token, 0o644);
    installation.run_shell(extract_between(&installation.expect("config.file-mode"), "chmod", ""));
    installation.expect_healthy();

    with_token("file:token'\npublic_metrics = true\n#");
    installation.expect("config.weak");
    with_token("env:POSTRIDER_TOKEN");
    installation.expect("config.reference");
    let mut command = installation.home.command(&["doctor", "--json"]);
    command.env("POSTRIDER_TOKEN", &token);
    assert_eq!(Report::read(command).get("config.reference", "result"), "passed");
}

#[test]
fn causes_in_files_and_limits_are_named() {
    let installation = start();
    installation.configure(SQLITE, "kind = 'jsonl'\npath = 'out/events.jsonl'");
    installation.run_shell(extract_between(&installation.expect("file.folder"), "mkdir", ""));
    installation.expect_healthy();
    assert!(!installation.home.path("out/events.jsonl").exists(), "the doctor creates nothing");
    installation.configure(SQLITE, "kind = 'jsonl'\npath = 'out'");
    installation.expect_saying("file.rights", "set the path to a file");
    installation.configure(SQLITE, TO_FILE);
    installation.expect_healthy();

    installation.configure(SQLITE, &format!("{TO_FILE}\nfsync = false"));
    let line = extract_between(&installation.expect("file.sync"), "fsync", "").to_owned();
    installation
        .configure(&format!("{SQLITE}\nsynchronous = 'normal'"), &format!("{TO_FILE}\n{line}"));
    let line = extract_between(&installation.expect("file.sync"), "synchronous", "").to_owned();
    installation.configure(&format!("{SQLITE}\n{line}"), TO_FILE);
    installation.expect_healthy();

    let after =
        |setup: &str| Report::read(installation.home.command_after(setup, &["doctor", "--json"]));
    let report = after("ulimit -S -n 100");
    let remedy = extract_between(report.get("process.open-files", "remedy"), "ulimit", " before");
    assert_eq!(after(remedy).get("process.open-files", "result"), "passed");
    assert_eq!(after("ulimit -S -f 100000").get("process.file-size", "result"), "warning");
}

#[test]
fn a_file_that_the_user_may_not_write_is_named() {
    let installation = start();
    installation.write_with_mode("events.jsonl", "", 0o400);
    // Root writes every file, unless it gives up that capability.
    let as_user = "test $(id -u) != 0 || exec setpriv --bounding-set=-dac_override \
        --inh-caps=-dac_override \"$0\" \"$@\"";
    let examine = || Report::read(installation.home.command_after(as_user, &["doctor", "--json"]));
    let report = examine();
    assert_eq!(report.list_alarms().len(), 1, "{:?}", report.list_alarms());
    installation.run_shell(extract_between(report.get("file.rights", "remedy"), "chown", ""));
    assert!(examine().list_alarms().is_empty());
}

#[test]
#[ignore = "needs: mount"]
fn a_full_disk_is_named() {
    let installation = start();
    installation.configure(SQLITE, "kind = 'jsonl'\npath = 'disk/events.jsonl'");
    installation.run_shell("mkdir disk");
    let mount = |size: &str| format!("unshare -Urm sh -c 'mount -t tmpfs -o size={size} none disk");
    let trial =
        installation.home.command_after(&format!("{}'", mount("4k")), &["--version"]).output();
    assert!(trial.expect("started").status.success(), "this host lets no user mount a file system");
    let examine = |size| {
        let fill = "head -c 4096 /dev/zero > disk/filler && exec \"$0\" \"$@\"' \"$0\" \"$@\"";
        let setup = format!("exec {} && {fill}", mount(size));
        let args = ["doctor", "--json", "--sink", "jsonl"];
        Report::read(installation.home.command_after(&setup, &args))
    };
    assert_says(examine("4k").get("file.space", "remedy"), "enlarge the disk");
    assert_eq!(examine("1g").get("file.space", "result"), "passed");
}

#[test]
fn causes_in_sqlite_are_named_and_the_file_is_left_alone() {
    let installation = Installation::new(Home::new());
    installation.configure(SQLITE, TO_FILE);
    let file = installation.home.path("app.db");
    let remedy = installation.expect("source.schema");
    assert!(!file.exists());
    installation.run_shell(extract_between(&remedy, "postrider init", ","));
    installation.expect_healthy();

    run_sql(&installation, "PRAGMA journal_mode = delete");
    let before = std::fs::read(&file).expect("read");
    let remedy = installation.expect("sqlite.journal");
    assert!(std::fs::read(&file).expect("read") == before, "the file was changed");
    installation.run_shell(extract_between(&remedy, "postrider init", ""));
    installation.expect_healthy();

    let holder = Connection::open(&file).expect("opened");
    holder.execute_batch("PRAGMA locking_mode = exclusive; BEGIN EXCLUSIVE").expect("locked");
    installation.expect_saying("sqlite.locked", "shorten its transaction");
    drop(holder);
    installation.expect_healthy();

    let backup = std::fs::read(&file).expect("read");
    let mut damaged = backup.clone();
    // The first page after the file's header: the root of the schema.
    damaged[100..4096].fill(0xff);
    installation.home.write("app.db", damaged);
    installation.expect_saying("sqlite.damaged", "restore a backup");
    installation.home.write("app.db", backup);
    installation.expect_healthy();

    run_sql(&installation, "INSERT INTO postrider_migration VALUES (999, 0)");
    installation.expect("source.newer-schema");
    installation.home.write("app.db", "no database ".repeat(500));
    installation.expect("sqlite.damaged");
}

#[test]
fn causes_in_relays_and_consumers_are_named() {
    let installation = start();
    installation.home.append(&[("a", "First")]);
    assert_eq!(installation.expect_healthy().get("relays.running", "result"), "note");
    let relay = installation.deliver(1);
    installation.expect_healthy();
    stop(relay);
    installation.expect_healthy();

    installation.home.append(&[("a", "Second")]);
    // In the future, so that a slow run does not count as a stall.
    run_sql(&installation, "UPDATE postrider_checkpoint SET updated_ms = updated_ms + 3600000");
    assert_eq!(installation.expect("relays.running"), "start postrider run");
    run_sql(&installation, "UPDATE postrider_checkpoint SET updated_ms = updated_ms - 7200000");
    installation.expect_all(&["relays.running", "consumer.stalled"]);
    stop(installation.deliver(2));
    installation.expect_healthy();

    installation.configure(SQLITE, &format!("{TO_FILE}\nname = 'renamed'"));
    let remedy = installation.expect("consumer.stray");
    installation.run_shell(&format!(
        "{} --yes",
        extract_between(&remedy, "postrider consumers remove", "")
    ));
    installation.expect_healthy();
}

#[test]
fn a_parked_letter_is_named() {
    let installation = start();
    let receiver = Receiver::start();
    installation.write_with_mode("key", &format!("whsec_{}", "QUJD".repeat(11)), 0o600);
    let keys = "kind = 'webhook'\nallow_private = true\nsigning_keys = ['file:key']";
    installation.configure(SQLITE, &format!("{keys}\nurl = 'http://{}/'", receiver.address));
    installation.expect_healthy();
    receiver.refuse_bodies_with(Some("First"));
    installation.home.append(&[("a", "First")]);
    let relay = installation.home.start(&["run"]);
    eventually("the event is parked", || {
        (installation.examine().get("letters.parked", "result") == "problem").then_some(())
    });
    stop(relay);
    let report = installation.expect_all(&["letters.parked", "webhook.refused"]);
    let found = report.get("letters.parked", "found");
    assert_eq!(found, "there is 1 dead letter, and it needs an operator");
    let remedy = report.get("letters.parked", "remedy").to_owned();
    receiver.refuse_bodies_with(None);
    installation.run_shell(&format!(
        "{} --yes",
        extract_between(&remedy, "postrider dead-letters requeue", "")
    ));
    let _relay = installation.deliver(1);
    installation.await_clean();
    assert_eq!(receiver.accepted().len(), 1, "the doctor sends no request");
}

#[test]
fn the_text_says_what_why_and_how_without_control_characters() {
    let installation = start();
    let sinks = "kind = 'jsonl'\npath = \"file:\\u001b[2J\"";
    installation.configure(SQLITE, sinks);
    let out = installation.home.postrider(&["doctor"]).expect(1).out;
    let parts =
        ["problem config.reference (configuration)\n  found:  ", "\n  why:    ", "\n  remedy: "];
    for part in parts.into_iter().chain(["\\u{1b}[2J", "not run (sink jsonl)"]) {
        assert!(out.contains(part), "{part:?} is not in:\n{out}");
    }
    assert!(!out.contains('\u{1b}'), "{out}");
}

#[test]
fn one_sink_can_be_checked_alone() {
    let mut installation = Installation::new(Home::new());
    let other = "[[sink]]\nname = 'other'\nkind = 'jsonl'\npath = 'absent/events.jsonl'";
    installation.configure(SQLITE, &format!("{TO_FILE}\n{other}"));
    installation.expect_all(&["source.schema", "file.folder"]);
    installation.args = vec!["--sink", "other"];
    installation.expect("file.folder");
    installation.args = vec!["--sink", "jsonl"];
    installation.expect_healthy();
    installation.home.postrider(&["doctor", "--sink", "third"]).expect(2).expect_stderr(&["other"]);
}

#[test]
fn skipped_dead_letters_get_advice_once_they_pile_up() {
    let installation = start();
    installation.home.postrider(&["run", "--once"]).expect(0);
    let add = |count| {
        let sql = format!(
            "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION SELECT n + 1 FROM numbers LIMIT {count})
            INSERT INTO postrider_dead_letter (consumer, partition, position, state, reason,
                attempts, parked_ms, updated_ms, at_ms, malformed, payload)
            SELECT consumer, partition, randomblob(16), 'skipped', 'refused', 1, 1, 1, 1, 'no', x''
            FROM numbers, (SELECT * FROM postrider_checkpoint LIMIT 1)"
        );
        run_sql(&installation, &sql);
    };
    add(9_999);
    installation.expect_clean();
    add(1);
    installation.expect_saying("letters.skipped", "dead-letters drop --state skipped");
    let drop = ["dead-letters", "drop", "--state", "skipped", "--yes"];
    installation.home.postrider(&drop).expect(0);
    installation.expect_clean();
}
