//! Pause, resume, drain, move, raise, reload and the history, with running relays.

mod skips;

use postrider_servers::postgres::{Database, Options, Version, shared};
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{Home, RunningProcess, eventually, parse_address, send_http_with};

const SQLITE: &str = "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\npartitions = 2\n";
const QUIET: &str = "[admin]\nlisten = \"off\"\n";

fn format_file_sink(name: &str, file: &str) -> String {
    format!("[[sink]]\nname = \"{name}\"\nkind = \"jsonl\"\npath = \"{file}\"\nfrom = \"oldest\"\n")
}

fn configure(parts: &[&str]) -> Home {
    let home = Home::new();
    home.write("postrider.toml", parts.concat());
    home.postrider(&["init"]).expect(0);
    home
}

/// Starts a relay, and returns it with its name.
fn start(home: &Home) -> (RunningProcess, String) {
    let relay = home.start(&["run"]);
    let line = relay.wait_for_line("delivering");
    let name = line.split("relay=\"").nth(1).and_then(|rest| rest.split('"').next());
    let name = name.expect("the relay's name").to_owned();
    (relay, name)
}

fn read_types(home: &Home, file: &str) -> Vec<String> {
    let text = home.read_lines(file);
    let events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    events.map(|event| event["type"].as_str().expect("a type").to_owned()).collect()
}

#[track_caller]
fn wait_for(home: &Home, file: &str, types: &[&str]) {
    eventually("the events arrive", || (read_types(home, file).len() >= types.len()).then_some(()));
    assert_eq!(read_types(home, file), types);
}

fn list_verbs(home: &Home) -> Vec<String> {
    let entries = home.postrider(&["history", "--json"]).expect(0).json_lines();
    let verbs =
        entries.iter().rev().map(|entry| entry["verb"].as_str().expect("a verb").to_owned());
    verbs.filter(|verb| verb != "start").collect()
}

fn stop(relay: RunningProcess) {
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

/// Pauses one of two sinks and then a key, with `append` writing to the source.
fn pause_and_resume(source: &str, append: impl Fn(&Home, &str, &str)) {
    let home = configure(&[
        source,
        &format_file_sink("a", "a.jsonl"),
        &format_file_sink("b", "b.jsonl"),
        QUIET,
    ]);
    let (relay, _) = start(&home);
    append(&home, "k", "One");
    wait_for(&home, "a.jsonl", &["One"]);
    let paused = home.postrider(&["pause", "--sink", "a", "--reason", "upgrade"]).expect(0);
    assert_eq!(paused.out, "paused: sink a\n");
    relay.wait_for_line("control set");
    stop(relay);

    let (relay, _) = start(&home);
    append(&home, "k", "Two");
    wait_for(&home, "b.jsonl", &["One", "Two"]);
    let status = home.postrider(&["status", "--check"]).expect(1).out;
    assert!(status.contains("sink a was paused by ") && status.contains("(upgrade)"), "{status}");
    assert_eq!(read_types(&home, "a.jsonl"), ["One"]);
    home.postrider(&["resume"]).expect(0);
    wait_for(&home, "a.jsonl", &["One", "Two"]);
    stop(relay);

    home.postrider(&["pause", "--sink", "b", "--key", "k"]).expect(0);
    let (relay, _) = start(&home);
    append(&home, "k", "Three");
    append(&home, "other", "Four");
    wait_for(&home, "b.jsonl", &["One", "Two", "Four"]);
    eventually("the key waits", || {
        let letters = home.postrider(&["dead-letters", "list"]).expect(0).out;
        letters.contains("the key was paused by ").then_some(())
    });
    stop(relay);
    let requeue = |key| home.postrider(&["dead-letters", "requeue", "--key", key, "--dry-run"]);
    requeue("k").expect(0).expect_stderr(&["requeued events wait", "resume --sink b --key k"]);
    assert!(!requeue("other").expect(0).err.contains("wait"));
    // No relay sees this pause end.
    home.postrider(&["resume", "--key", "k"]).expect(0);
    let (relay, _) = start(&home);
    wait_for(&home, "b.jsonl", &["One", "Two", "Four", "Three"]);
    stop(relay);
    assert_eq!(list_verbs(&home), ["pause", "resume", "pause", "resume"]);
}

fn append_to(database: &Database, key: &str, event_type: &str) {
    let sql = format!("select postrider.append('{key}', 'orders', '{event_type}', '{{}}')");
    database.psql(&sql).expect("appended");
}

#[test]
fn sinks_and_keys_are_paused_on_sqlite() {
    pause_and_resume(SQLITE, |home, key, event_type| home.append(&[(key, event_type)]));
}

#[test]
#[ignore = "needs: postgres"]
fn sinks_and_keys_are_paused_on_the_feed_of_postgres() {
    let database = shared(Version::V15).expect("a server");
    let source = format!("[source]\nkind = \"postgres-feed\"\nurl = \"{}\"\n", database.url());
    pause_and_resume(&source, |_, key, event_type| append_to(&database, key, event_type));
}

#[test]
#[ignore = "needs: postgres"]
fn sinks_and_keys_are_paused_on_the_log_of_postgres() {
    let server = Options::new(Version::V15).setting("wal_level = logical").launch();
    let server = server.expect("a server");
    let database = server.create_database().expect("a database");
    let source = format!("[source]\nkind = \"postgres-wal\"\nurl = \"{}\"\n", database.url());
    pause_and_resume(&source, |_, key, event_type| append_to(&database, key, event_type));
}

#[test]
fn a_resume_ends_only_what_the_same_pause_sets() {
    let home = configure(&[SQLITE, &format_file_sink("a", "a.jsonl"), QUIET]);
    let run = |words: &str| home.postrider(&Vec::from_iter(words.split(' '))).expect(0).out;
    run("pause --key=-it's");
    run("pause --partition 1/2");
    for flags in ["", " --sink a"] {
        run(&format!("pause{flags}"));
        let resumed = run(&format!("resume{flags}"));
        assert_eq!(resumed.matches("resumed: ").count(), 1, "{resumed}");
        for flags in ["--key='-it'\\''s'", "--partition 1/2"] {
            assert!(resumed.contains(&format!("resume --sink a {flags} ends")), "{resumed}");
        }
    }
    assert!(run("resume").starts_with("nothing was resumed"));
    home.postrider(&["resume", "--dry-run"]).expect(0).expect_stderr(&["in force: 2 pauses"]);
    assert_eq!(run("resume --all").matches("resumed: ").count(), 2);
    assert!(!run("status").contains("was paused"));
}

#[test]
fn unknown_names_are_refused_with_the_known_ones() {
    let home = configure(&[SQLITE, &format_file_sink("a", "a.jsonl"), QUIET]);
    let refuse = |args: &[&str], text| drop(home.postrider(args).expect(2).expect_stderr(&[text]));
    refuse(&["pause", "--sink", "b"], "there is no sink \"b\"; known: a");
    refuse(&["pause", "--partition", "3"], "there is no partition \"3\"; known: 0/2, 1/2");
    refuse(&["resume", "--sink", "b"], "there is no sink \"b\"; known: a");
    refuse(&["resume", "--partition", "3"], "there is no partition \"3\"");
    home.postrider(&["resume", "--sink", "a"]).expect(0);
    refuse(&["drain", "nobody"], "there is no running relay \"nobody\"; known: none");
    refuse(&["partitions", "raise", "4"], "add --yes");
    home.postrider(&["reload"]).expect(1).expect_stderr(&["no relay of group"]);
    assert!(home.postrider(&["resume"]).expect(0).out.starts_with("nothing was resumed"));
    assert_eq!(home.postrider(&["history"]).expect(0).out, "the history is empty\n");
    home.postrider(&["pause", "--reason", "line\nbreak \u{1b}[2J"]).expect(0);
    for command in ["history", "status"] {
        let shown = home.postrider(&[command]).expect(0).out;
        assert!(shown.contains("break") && !shown.contains('\u{1b}'), "{shown}");
    }
}

#[test]
fn relays_are_drained_and_partitions_are_moved_and_raised() {
    let home = configure(&[SQLITE, &format_file_sink("a", "a.jsonl"), QUIET]);
    let (first, first_name) = start(&home);
    let (second, second_name) = start(&home);
    let list_holders = || -> Vec<String> {
        let status = home.postrider(&["status", "--json"]).expect(0).json();
        let partitions = status["partitions"].as_array().expect("partitions").iter();
        let held = partitions.filter(|one| one["lease"]["remainingMs"].as_u64() > Some(0));
        held.filter_map(|one| one["lease"]["holder"].as_str().map(str::to_owned)).collect()
    };
    let wait_for_holders = |names: [&str; 2]| {
        eventually("the leases move", || (list_holders() == names).then_some(()));
    };
    eventually("both work", || {
        let holders = list_holders();
        (holders.contains(&first_name) && holders.contains(&second_name)).then_some(())
    });
    home.postrider(&["drain", &first_name]).expect(0);
    assert!(!list_holders().contains(&first_name));
    let moved = home.postrider(&["partitions", "move", "0/2", "--to", &first_name]);
    moved.expect(2).expect_stderr(&["is drained"]);
    wait_for_holders([&second_name, &second_name]);
    assert!(home.postrider(&["status"]).out.contains(&format!("{first_name} was drained by")));
    home.postrider(&["resume", "--relay", &first_name]).expect(0);
    for partition in ["0/2", "1/2"] {
        home.postrider(&["partitions", "move", partition, "--to", &first_name]).expect(0);
    }
    wait_for_holders([&first_name, &first_name]);
    stop(first);
    wait_for_holders([&second_name, &second_name]);

    home.append(&[("k", "Before")]);
    home.postrider(&["partitions", "raise", "4", "--yes"]).expect(0);
    home.append(&[("k", "After")]);
    wait_for(&home, "a.jsonl", &["Before", "After"]);
    stop(second);
    assert_eq!(list_verbs(&home), ["drain", "resume", "move", "move", "raise"]);
}

#[test]
fn a_reload_changes_adds_and_removes_sinks_and_a_broken_file_changes_nothing() {
    let kept = format_file_sink("kept", "kept.jsonl");
    let changed = format_file_sink("changed", "old.jsonl");
    let home =
        configure(&[SQLITE, &kept, &changed, &format_file_sink("gone", "gone.jsonl"), QUIET]);
    let (relay, name) = start(&home);
    home.append(&[("k", "One")]);
    for file in ["old.jsonl", "gone.jsonl"] {
        wait_for(&home, file, &["One"]);
    }

    home.write("postrider.toml", [SQLITE, &kept, "[[sink]]\nkind = \"pigeon\"\n", QUIET].concat());
    relay.send_signal(Signal::HUP);
    assert!(relay.wait_for_line("reload failed; nothing changed").contains("pigeon"));
    home.append(&[("k", "Two")]);
    wait_for(&home, "old.jsonl", &["One", "Two"]);
    wait_for(&home, "gone.jsonl", &["One", "Two"]);

    let sinks =
        [kept, format_file_sink("changed", "new.jsonl"), format_file_sink("added", "added.jsonl")]
            .concat();
    home.write("postrider.toml", [SQLITE, &sinks, QUIET].concat());
    let answer = home.postrider(&["reload"]).expect(0).out;
    assert!(answer.starts_with(&format!("{name}: reloaded: version ")), "{answer}");
    assert!(answer.contains("; sink changed changed, sink added added, sink gone removed; "));
    assert!(answer.contains("sink added is new, and will get 2 events"), "{answer}");
    home.append(&[("k", "Three")]);
    wait_for(&home, "new.jsonl", &["Three"]);
    wait_for(&home, "added.jsonl", &["One", "Two", "Three"]);
    wait_for(&home, "kept.jsonl", &["One", "Two", "Three"]);

    home.write("postrider.toml", [SQLITE, &sinks, QUIET, "[relay]\nlease_ttl = \"9s\"\n"].concat());
    let answer = home.postrider(&["reload"]).expect(1).out;
    assert!(answer.ends_with("no sink changed; a restart is needed for relay.lease_ttl\n"));
    stop(relay);
    assert_eq!(
        [read_types(&home, "old.jsonl"), read_types(&home, "gone.jsonl")],
        [["One", "Two"]; 2]
    );
    let verbs = ["reload failed", "reload", "reloaded", "reload", "reloaded partly"];
    assert_eq!(list_verbs(&home), verbs);
}

#[test]
fn a_reload_replaces_tokens_and_the_log_level() {
    let write_rest = |token: &str, level: &str| {
        format!(
            "[admin]\nlisten = \"127.0.0.1:0\"\nviewer_token = \"{token}\"\n\
             [log]\nlevel = \"{level}\"\n"
        )
    };
    let old = "0".repeat(32);
    let new = "1".repeat(32);
    let sink = format_file_sink("a", "a.jsonl");
    let home = configure(&[SQLITE, &sink, &write_rest(&old, "info")]);
    let relay = home.start(&["run"]);
    let address = parse_address(&relay.wait_for_line("/metrics"));
    relay.wait_for_line("delivering");
    let ask = |token: &str| {
        let headers = format!("host: {address}\r\nauthorization: Bearer {token}");
        send_http_with(address, "GET /metrics", &headers, "").0
    };
    assert_eq!((ask(&old), ask(&new)), (200, 401));
    home.write("postrider.toml", [SQLITE, &sink, &write_rest(&new, "error")].concat());
    relay.send_signal(Signal::HUP);
    eventually("it is reloaded", || (list_verbs(&home) == ["reloaded"]).then_some(()));
    assert_eq!((ask(&old), ask(&new)), (401, 200));
    assert!(!relay.output().contains("configuration reloaded"));
    let history = home.postrider(&["history"]).expect(0).out;
    assert!(history.contains("log level changed") && !history.contains(&new), "{history}");
    stop(relay);
}
