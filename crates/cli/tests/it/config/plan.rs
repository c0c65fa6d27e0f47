//! `config plan`, `config apply` and `consumers rename`, and relays whose files disagree.
//!
//! Invariant: a plan's counts are judged by what the receiver then gets.

use std::collections::{BTreeMap, BTreeSet};

use postrider_store_sqlite::rusqlite::Connection;
use serde_json::Value as Json;

use crate::harness::{Home, Receiver, RunningProcess, eventually, parse_address, send_http};

const SOURCE: &str = "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = '127.0.0.1:0'\n";
const QUICK: &str = "[relay]\nlease_ttl = '3s'\ndrain_timeout = '1s'\n";

/// A sink's name, which is empty for none, its path at the receiver, and further settings.
type Sink = (&'static str, &'static str, &'static str);

fn format_file(receiver: &Receiver, relay: &str, sinks: &[Sink]) -> String {
    let format_sink = |(name, path, more): &Sink| {
        let name = if name.is_empty() { String::new() } else { format!("name = '{name}'\n") };
        format!(
            "[[sink]]\n{name}kind = 'webhook'\nurl = 'http://{}/{path}'\nallow_private = true\n\
             unsigned = true\n{more}\n",
            receiver.address
        )
    };
    format!("{SOURCE}{relay}{}", String::from_iter(sinks.iter().map(format_sink)))
}

/// An edit of the file, with the command before it, the changes and the plan's exit code.
struct Edit {
    before: &'static [Sink],
    command: &'static [&'static str],
    after: &'static [Sink],
    changes: &'static str,
    code: i32,
}

const UNNAMED: Sink = ("", "a", "");
const CRM: Sink = ("crm", "b", "");
const USUAL: Edit = Edit { before: &[UNNAMED], command: &[], after: &[], changes: "", code: 0 };

const EDITS: [Edit; 12] = [
    Edit { after: &[("webhook", "a", "")], changes: "unchanged", ..USUAL },
    Edit { after: &[UNNAMED, CRM], changes: "unchanged new", ..USUAL },
    Edit { after: &[UNNAMED, ("crm", "b", "from = 'now'")], changes: "unchanged new", ..USUAL },
    Edit {
        after: &[UNNAMED, ("crm", "b", "include_types = ['Paid']")],
        changes: "unchanged new",
        ..USUAL
    },
    Edit { after: &[CRM, ("billing", "a", "")], changes: "new renamed", code: 8, ..USUAL },
    Edit { after: &[("billing", "a", "from = 'now'")], changes: "renamed", code: 8, ..USUAL },
    Edit {
        command: &["consumers", "rename", "webhook", "billing"],
        after: &[("billing", "a", ""), CRM],
        changes: "unchanged new",
        ..USUAL
    },
    Edit { after: &[("", "moved", "")], changes: "changed", ..USUAL },
    Edit { after: &[("", "a", "exclude_types = ['Paid']")], changes: "changed", ..USUAL },
    Edit { after: &[("", "a", "timeout = '3s'\nfrom = 'now'")], changes: "changed", ..USUAL },
    Edit { before: &[UNNAMED, CRM], after: &[CRM], changes: "unchanged gone", code: 8, ..USUAL },
    Edit {
        command: &["consumers", "remove", "webhook", "--yes"],
        after: &[("billing", "new", "")],
        changes: "new",
        ..USUAL
    },
];

#[track_caller]
fn stop(relay: RunningProcess) {
    relay.send_signal(rustix::process::Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

/// Starts a relay, and waits until it has recorded its start.
fn start(home: &Home, file: &str) -> RunningProcess {
    let count = || home.postrider(&["history", "--source", "app.db"]).out.matches("start").count();
    let before = count();
    let relay = home.start(&["run", "--config", file]);
    eventually("the relay records its start", || (count() > before).then_some(()));
    relay
}

/// The database knows a sink only from its first checkpoint on.
fn wait_for_checkpoint(home: &Home) {
    eventually("the sink has a checkpoint", || {
        home.postrider(&["consumers", "list"]).out.contains("webhook").then_some(())
    });
}

fn wait_for_accepted(receiver: &Receiver, count: usize) {
    eventually("the events arrive", || (receiver.accepted().len() >= count).then_some(()));
}

fn check_edit(edit: &Edit) {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    home.write("postrider.toml", format_file(&receiver, "", edit.before));
    home.append(&[("k1", "Placed"), ("k2", "Placed"), ("k1", "Paid"), ("k3", "Placed")]);
    let relay = start(&home, "postrider.toml");
    wait_for_accepted(&receiver, 4 * edit.before.len());
    stop(relay);
    home.append(&[("k2", "Paid"), ("k4", "Placed"), ("k3", "Paid")]);
    if !edit.command.is_empty() {
        home.postrider(edit.command).expect(0);
    }
    home.write("postrider.toml", format_file(&receiver, "", edit.after));
    let history = home.postrider(&["history"]).out;
    let plan = home.postrider(&["config", "plan", "--json"]).expect(edit.code).json();
    assert_eq!(home.postrider(&["history"]).out, history);
    let sinks = plan["sinks"].as_array().expect("sinks");
    let changes = Vec::from_iter(sinks.iter().filter_map(|sink| sink["change"].as_str()));
    assert_eq!(changes.join(" "), edit.changes, "{plan}");

    let earlier = receiver.accepted();
    if edit.changes.contains("renamed") {
        home.postrider(&["config", "apply", "--yes"]).expect(0);
    }
    home.postrider(&["run", "--once"]).expect(0);
    let later = receiver.accepted().split_off(earlier.len());
    for (planned, (_, path, _)) in sinks.iter().zip(edit.after) {
        let got = Vec::from_iter(later.iter().filter(|one| one.path == format!("/{path}")));
        let is_known = |id: &str| earlier.iter().any(|old| old.id == id && old.path == got[0].path);
        let again = got.iter().filter(|one| is_known(&one.id)).count();
        let counts = [&planned["send"], &planned["sendAgain"]];
        assert_eq!(counts, [&Json::from(got.len()), &Json::from(again)], "{plan}");
    }
    let waits = plan["retentionWaitsFor"].as_array().expect("consumers").len();
    let status = home.postrider(&["status"]).expect(0).out;
    assert_eq!(status.matches("[consumer.stray]").count(), waits, "{plan}\n{status}");
}

#[test]
#[ignore = "slow"]
fn for_twelve_edits_the_plans_counts_are_what_the_receivers_get() {
    EDITS.iter().for_each(check_edit);
}

#[test]
fn after_single_runs_a_plan_stops_at_a_copied_sink_and_at_a_mistyped_rename() {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    home.write("postrider.toml", format_file(&receiver, "", &[UNNAMED]));
    home.append(&[("k1", "Placed")]);
    for _ in 0..2 {
        home.postrider(&["run", "--once"]).expect(0);
    }
    assert_eq!(home.postrider(&["history", "--json"]).json_lines().len(), 1);
    home.write("postrider.toml", format_file(&receiver, "", &[UNNAMED, ("copy", "a", "")]));
    let plan = home.postrider(&["config", "plan", "--json"]).expect(8).json();
    assert_eq!(plan["sinks"][1]["sendAgain"], 1, "{plan}");

    home.write("postrider.toml", format_file(&receiver, "", &[("billing", "a", "")]));
    let status = home.postrider(&["status"]).out;
    assert!(status.contains("consumers rename \"webhook\""), "{status}");
    home.postrider(&["consumers", "rename", "webhook", "biling"]).expect(0);
    let plan = home.postrider(&["config", "plan"]).expect(8).out;
    assert!(plan.contains("postrider consumers rename biling billing"), "{plan}");
}

#[test]
fn a_plan_a_reload_and_a_start_name_the_step_that_keeps_a_renamed_sinks_checkpoints() {
    const STEP: &str = "postrider consumers rename webhook billing";
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    home.write("postrider.toml", format_file(&receiver, "", &[UNNAMED]));
    home.append(&[("k1", "Placed"), ("k2", "Placed")]);
    let relay = start(&home, "postrider.toml");
    eventually("the checkpoints pass the events", || {
        (home.postrider(&["status", "--json"]).json()["consumers"][0]["published"] == 2)
            .then_some(())
    });
    home.write("postrider.toml", format_file(&receiver, "", &[UNNAMED, ("", "b", "")]));
    home.postrider(&["config", "check"]).expect(2).expect_stderr(&["consumers rename webhook"]);
    home.write("postrider.toml", format_file(&receiver, "", &[("billing", "a", "")]));
    let plan = home.postrider(&["config", "plan"]).expect(8).out;
    assert!(plan.contains(" get 2 events again") && plan.contains(STEP), "{plan}");
    assert!(home.postrider(&["reload"]).expect(1).out.contains(STEP));
    stop(relay);
    home.postrider(&["init"]).expect(0);
    home.postrider(&["run"]).expect(1).expect_stderr(&[STEP, "postrider config apply"]);
    home.postrider(&["config", "apply"]).expect(2).expect_stderr(&["2 events again", "--yes"]);
    assert_eq!(receiver.accepted().len(), 2);
    let applied = home.postrider(&["config", "apply", "--yes"]).expect(0).out;
    assert!(applied.contains("billing is new, in place of webhook"), "{applied}");
    home.postrider(&["run", "--once"]).expect(0);
    assert_eq!(receiver.accepted().len(), 4);
}

#[test]
fn a_sink_that_is_renamed_beside_its_relay_keeps_its_place_dead_letters_and_pauses() {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    let old = format_file(&receiver, QUICK, &[UNNAMED]);
    home.write("postrider.toml", &old);
    home.write("old.toml", &old);
    receiver.refuse_bodies_with(Some("Bad"));
    home.append(&[("good", "Placed"), ("parked", "Bad")]);
    let relay = start(&home, "postrider.toml");
    relay.wait_for_line("becomes a dead letter");
    wait_for_checkpoint(&home);
    home.postrider(&["pause", "--key", "paused", "--reason", "audit"]).expect(0);
    home.postrider(&["consumers", "rename", "webhook", "billing"]).expect(0);
    home.append(&[("parked", "Later"), ("paused", "Later"), ("good", "Later")]);
    // A relay that starts with the old file, as in a roll-out, must not begin anew.
    let late = start(&home, "old.toml");
    late.wait_for_line("renamed to billing");
    stop(late);
    home.write("postrider.toml", format_file(&receiver, QUICK, &[("billing", "a", "")]));
    home.postrider(&["config", "plan"]).expect(0);
    home.postrider(&["reload"]).expect(0);
    eventually("two keys wait", || {
        let letters = home.postrider(&["dead-letters", "list", "--sink", "billing"]).expect(0);
        (letters.out.matches("billing").count() == 3).then_some(())
    });
    wait_for_accepted(&receiver, 2);
    let status = home.postrider(&["status"]).expect(0).out;
    assert!(status.contains("(audit)") && !status.contains("webhook"), "{status}");
    assert_eq!(receiver.accepted().len(), 2);

    receiver.refuse_bodies_with(None);
    home.postrider(&["resume", "--key", "paused"]).expect(0);
    home.postrider(&["dead-letters", "requeue", "--all"]).expect(0);
    wait_for_accepted(&receiver, 5);
    stop(relay);
    let ids = BTreeSet::from_iter(receiver.accepted().into_iter().map(|one| one.id));
    assert_eq!((ids.len(), receiver.accepted().len()), (5, 5));
    let plan = home.postrider(&["config", "plan", "--config", "old.toml"]).expect(0).out;
    assert!(plan.contains("renamed to billing") && plan.contains("unchanged"), "{plan}");
}

/// Starts a relay whose sink would miss the pending events if it began anew.
fn start_from_now(home: &Home, receiver: &Receiver, relay: &str) -> RunningProcess {
    home.write("postrider.toml", format_file(receiver, relay, &[("", "a", "from = 'now'")]));
    home.postrider(&["run", "--once"]).expect(0);
    let relay = start(home, "postrider.toml");
    home.append(&[("k1", "Placed")]);
    wait_for_accepted(receiver, 1);
    relay
}

#[test]
fn a_sink_that_is_renamed_and_renamed_back_gets_each_event_once() {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    let relay = start_from_now(&home, &receiver, QUICK);
    home.postrider(&["consumers", "rename", "webhook", "billing"]).expect(0);
    home.append(&[("k1", "Paid"), ("k2", "Placed")]);
    home.postrider(&["consumers", "rename", "billing", "webhook"]).expect(0);
    wait_for_accepted(&receiver, 3);
    stop(relay);
    assert_eq!(receiver.accepted().len(), 3);
}

#[test]
fn a_sink_that_is_renamed_leaves_its_former_name_to_a_new_sink() {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    stop(start_from_now(&home, &receiver, QUICK));
    home.postrider(&["pause", "--key", "k2"]).expect(0);
    home.postrider(&["consumers", "rename", "webhook", "billing"]).expect(0);
    home.append(&[("k2", "Placed")]);
    let sinks = [("billing", "a", ""), ("webhook", "b", "")];
    home.write("postrider.toml", format_file(&receiver, "", &sinks));
    home.postrider(&["run", "--once"]).expect(6);
    let mut paths = Vec::from_iter(receiver.accepted().into_iter().map(|one| one.path));
    paths.sort();
    assert_eq!(paths, ["/a", "/b", "/b"]);
    home.postrider(&["consumers", "rename", "webhook", "billing"]).expect(2);
    home.postrider(&["consumers", "remove", "webhook", "--yes"]).expect(0);
    let left = home.postrider(&["consumers", "list"]).out;
    assert!(left.contains("billing") && !left.contains("webhook"), "{left}");
}

/// Leaves `billing` behind one of three events, and `webhook` behind two. Then gives `billing` the
/// destination of `webhook`, and returns the commands in the relay's refusal.
fn refuse_used_name(home: &Home, receiver: &Receiver, has_record: bool) -> Vec<String> {
    home.write("postrider.toml", format_file(receiver, "", &[UNNAMED, ("billing", "b", "")]));
    home.append(&[("k1", "Placed")]);
    home.postrider(&["run", "--once"]).expect(0);
    if !has_record {
        // 0.1.3 kept only checkpoints.
        let sql = "DELETE FROM postrider_record; DELETE FROM postrider_history";
        Connection::open(home.path("app.db")).expect("opened").execute_batch(sql).expect(sql);
    }
    home.write("postrider.toml", format_file(receiver, "", &[UNNAMED]));
    home.append(&[("k2", "Placed")]);
    home.postrider(&["run", "--once"]).expect(0);
    home.append(&[("k3", "Placed")]);
    home.write("postrider.toml", format_file(receiver, "", &[("billing", "a", "")]));
    let refusal = home.postrider(&["run", "--once"]).expect(1).err;
    let (_, remedy) = refusal.split_once("from its own checkpoints").expect(&refusal);
    let line = remedy.lines().next().unwrap_or_default();
    let commands = line.split("postrider ").skip(1).filter_map(|it| it.split([';', '[']).next());
    commands.map(str::to_owned).collect()
}

#[test]
fn a_sink_that_is_renamed_to_a_name_with_checkpoints_gets_what_each_remedy_says() {
    // The commands continue from its own checkpoints, remove it, rename, and start anew.
    let choices: [(&[usize], usize); 3] = [(&[0], 2), (&[1, 2], 1), (&[1, 3], 3)];
    for has_record in [true, false] {
        for (steps, expected) in choices {
            let (home, receiver) = (Home::with_outbox(), Receiver::start());
            let commands = refuse_used_name(&home, &receiver, has_record);
            let before = receiver.accepted().len();
            for command in steps.iter().map(|step| &commands[*step]) {
                let confirmation = (!command.contains("rename")).then_some("--yes");
                let words = Vec::from_iter(command.split_whitespace().chain(confirmation));
                home.postrider(&words).expect(0);
            }
            home.postrider(&["run", "--once"]).expect(0);
            assert_eq!(receiver.accepted().len() - before, expected, "{steps:?} of {commands:?}");
        }
    }
}

/// The entry is the one that 0.1.3 wrote before it moved the checkpoints.
#[test]
fn a_sink_that_is_renamed_by_an_earlier_release_continues_whether_or_not_that_has_finished() {
    const ENTRY: &str = r#"{"actor":"a","verb":"rename","detail":"","reason":"","controls":[
        {"control":{"kind":"pause_key","sink":"billing","key":"k2"},"number":1,"actor":"a",
            "reason":"audit"},
        {"control":{"kind":"pause","sink":"webhook","partition":null},"number":2,"actor":"a",
            "reason":"renamed to billing"}]}"#;
    for (holder, name) in [("webhook", "billing"), ("billing", "billing"), ("billing", "webhook")] {
        let (home, receiver) = (Home::with_outbox(), Receiver::start());
        stop(start_from_now(&home, &receiver, QUICK));
        home.append(&[("k1", "Paid"), ("k2", "Placed")]);
        let sql = format!(
            "DELETE FROM postrider_record; DELETE FROM postrider_history;
            INSERT INTO postrider_history VALUES (2, 0, '{ENTRY}');
            UPDATE postrider_checkpoint SET consumer = '{holder}'"
        );
        Connection::open(home.path("app.db")).expect("opened").execute_batch(&sql).expect(&sql);
        home.write("postrider.toml", format_file(&receiver, "", &[(name, "a", "from = 'now'")]));
        home.postrider(&["run", "--once"]).expect(6);
        assert_eq!(receiver.accepted().len(), 2, "{holder} as {name}");
        home.postrider(&["resume", "--key", "k2"]).expect(0);
        home.postrider(&["run", "--once"]).expect(0);
        assert_eq!(receiver.accepted().len(), 3, "{holder} as {name}");
    }
}

#[test]
fn the_only_relay_gets_another_destination_without_a_step_also_after_a_crash() {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    let relay = start_from_now(&home, &receiver, QUICK);
    home.write("postrider.toml", format_file(&receiver, QUICK, &[("", "b", "")]));
    home.postrider(&["reload"]).expect(0);
    drop(relay);
    home.write("postrider.toml", format_file(&receiver, QUICK, &[("", "c", "")]));
    let _relay = start(&home, "postrider.toml");
    home.append(&[("k2", "Placed")]);
    eventually("the event arrives", || receiver.accepted().pop().filter(|one| one.path == "/c"));
}

#[test]
fn after_an_apply_the_replaced_file_says_why_it_delivers_nothing_and_a_corrected_one_delivers() {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    let write =
        |path| home.write("postrider.toml", format_file(&receiver, QUICK, &[("", path, "")]));
    stop(start_from_now(&home, &receiver, QUICK));
    write("typo");
    home.postrider(&["config", "apply"]).expect(0);
    home.append(&[("k2", "Placed")]);
    write("a");
    assert!(home.postrider(&["config", "plan"]).expect(8).out.contains("was applied"));
    let relay = start(&home, "postrider.toml");
    relay.wait_for_line("another destination was applied");
    write("c");
    home.postrider(&["reload"]).expect(0);
    wait_for_accepted(&receiver, 2);
    assert_eq!(receiver.accepted()[1].path, "/c");

    // An apply that is taken back beside the running relay forbids no later edit.
    for path in ["d", "c"] {
        write(path);
        home.postrider(&["config", "apply"]).expect(0);
    }
    write("d");
    home.postrider(&["reload"]).expect(0);
    home.append(&[("k3", "Placed")]);
    eventually("the event arrives", || receiver.accepted().pop().filter(|one| one.path == "/d"));
}

#[test]
fn a_former_name_neither_removes_a_sink_nor_passes_on_while_a_relay_uses_it() {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    home.write("postrider.toml", format_file(&receiver, QUICK, &[UNNAMED, CRM]));
    let relay = start(&home, "postrider.toml");
    home.postrider(&["consumers", "rename", "webhook", "billing"]).expect(0);
    home.postrider(&["consumers", "rename", "crm", "webhook"])
        .expect(2)
        .expect_stderr(&["still calls"]);
    home.postrider(&["pause", "--sink", "billing"]).expect(2).expect_stderr(&["still calls"]);
    stop(relay);
    let removal = home.postrider(&["consumers", "remove", "webhook", "--yes"]).expect(2);
    removal.expect_stderr(&["renamed to billing"]);
}

#[test]
fn a_removed_sink_leaves_no_pause_to_the_next_sink_of_its_name() {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    home.write("postrider.toml", format_file(&receiver, "", &[UNNAMED, CRM]));
    home.postrider(&["run", "--once"]).expect(0);
    home.postrider(&["pause", "--sink", "crm"]).expect(0);
    home.write("postrider.toml", format_file(&receiver, "", &[UNNAMED]));
    home.postrider(&["consumers", "remove", "crm", "--yes"]).expect(0);
    home.postrider(&["consumers", "rename", "webhook", "crm"]).expect(0);
    home.append(&[("k1", "Placed")]);
    home.postrider(&["run", "--once"]).expect(0);
    assert_eq!(receiver.accepted().len(), 1);
}

/// A program, or a relay of an earlier release, saves its checkpoints under the name that it has.
#[test]
fn checkpoints_under_the_new_name_of_a_sink_are_listed_and_removed_apart_from_it() {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    home.write("postrider.toml", format_file(&receiver, "", &[UNNAMED, CRM]));
    home.append(&[("k1", "Placed")]);
    home.postrider(&["run", "--once"]).expect(0);
    home.postrider(&["consumers", "rename", "webhook", "billing"]).expect(0);
    home.write("postrider.toml", format_file(&receiver, "", &[("billing", "a", "")]));
    let sql = "UPDATE postrider_checkpoint SET consumer = 'billing' WHERE consumer = 'crm'";
    Connection::open(home.path("app.db")).expect("opened").execute(sql, []).expect(sql);
    assert!(home.postrider(&["consumers", "list"]).out.contains("stored:billing"));
    home.postrider(&["consumers", "remove", "stored:billing", "--yes"]).expect(0);
    assert!(!home.postrider(&["consumers", "list"]).out.contains("stored:"));
    home.postrider(&["run", "--once"]).expect(0);
    assert_eq!(receiver.accepted().len(), 2);
}

#[test]
fn a_plan_and_a_reload_refuse_a_start_before_the_kept_events_only_for_a_new_sink() {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    let known = ("", "a", "from = '1h'");
    home.write("postrider.toml", format_file(&receiver, "", &[known]));
    // SQLite keeps its newest event.
    home.append(&[("k1", "Placed"), ("k2", "Placed")]);
    home.postrider(&["run", "--once"]).expect(0);
    home.postrider(&["prune", "--keep", "0s"]).expect(0);
    let relay = start(&home, "postrider.toml");
    home.write("postrider.toml", format_file(&receiver, "", &[known, ("crm", "b", known.2)]));
    home.postrider(&["config", "plan"]).expect(1).expect_stderr(&["sink crm cannot start"]);
    let refusal = home.postrider(&["reload"]).expect(1).out;
    assert!(refusal.contains("sink crm cannot start") && refusal.contains("oldest"), "{refusal}");
    home.write("postrider.toml", format_file(&receiver, "", &[known, CRM]));
    home.postrider(&["reload"]).expect(0);
    home.append(&[("k1", "Paid")]);
    wait_for_accepted(&receiver, 5);
    stop(relay);
}

/// Starts a relay for each file.
fn start_both(home: &Home, files: [String; 2]) -> [RunningProcess; 2] {
    let names = ["postrider.toml", "second.toml"];
    names.iter().zip(files).for_each(|(name, text)| home.write(name, text));
    let relays = names.map(|name| {
        let relay = start(home, name);
        wait_for_checkpoint(home);
        relay
    });
    eventually("both relays have joined", || {
        let file = Connection::open(home.path("app.db")).expect("opened");
        let sql = "SELECT count(*) FROM postrider_relay";
        file.query_row(sql, [], |row| row.get::<_, i64>(0)).ok().filter(|count| *count == 2)
    });
    relays
}

/// Makes the relays' starts older than any roll-out.
fn age_relays(home: &Home) {
    let file = Connection::open(home.path("app.db")).expect("opened");
    let sql = "UPDATE postrider_record SET content = json_set(content, '$.since_ms', 0)
        WHERE kind = 'relay'";
    file.execute(sql, []).expect("aged");
    // A new entry makes the relays read each other's records again. They need not write their own.
    let sql = "INSERT INTO postrider_history SELECT max(number) + 1, at_ms, entry
        FROM postrider_history";
    file.execute(sql, []).expect("written");
}

fn ask_surfaces(home: &Home, relay: &RunningProcess) -> BTreeMap<&'static str, String> {
    let line = relay.output().lines().find(|it| it.contains("metrics and")).map(parse_address);
    let get = |path: &str| send_http(line.expect("an address"), &format!("GET {path}"), "").1;
    BTreeMap::from([
        ("status", home.postrider(&["status"]).out),
        ("doctor", home.postrider(&["doctor"]).out),
        ("readyz", get("/readyz?format=json")),
        ("console", get("/api/v1/overview")),
    ])
}

#[test]
fn a_relay_with_another_receiver_needs_an_apply_and_is_a_problem_once_a_roll_out_would_be_over() {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    let [own, other] = [UNNAMED, ("", "b", "")].map(|sink| format_file(&receiver, QUICK, &[sink]));
    home.write("postrider.toml", own);
    home.write("second.toml", other);
    let first = start(&home, "postrider.toml");
    let refused = home.postrider(&["run", "--config", "second.toml"]).expect(1);
    refused.expect_stderr(&["another destination", "group of its own", "postrider config apply"]);
    home.postrider(&["config", "plan", "--config", "second.toml"]).expect(8);
    home.postrider(&["config", "apply", "--config", "second.toml"]).expect(0);
    let relays = [first, start(&home, "second.toml")];
    relays[0].wait_for_line("metrics and");
    let fresh = home.postrider(&["status", "--check"]).expect(0).out;
    assert!(fresh.contains("advice: relay") && fresh.contains("[relays.disagree]"), "{fresh}");
    eventually("every surface shows it", || {
        // A relay writes its record again when it confirms a change.
        age_relays(&home);
        std::thread::sleep(std::time::Duration::from_secs(1));
        let surfaces = ask_surfaces(&home, &relays[0]);
        surfaces.values().all(|text| text.contains("relays.disagree")).then_some(())
    });
    let status = home.postrider(&["status", "--check"]).expect(1).out;
    assert!(status.contains("another destination") && status.contains("one file"), "{status}");
}

#[test]
fn no_replay_is_advised_while_a_roll_out_adds_a_sink() {
    let (home, receiver) = (Home::with_outbox(), Receiver::start());
    let files = [&[UNNAMED][..], &[UNNAMED, CRM]].map(|sinks| format_file(&receiver, "", sinks));
    let _relays = start_both(&home, files);
    let status = home.postrider(&["status", "--config", "second.toml"]).expect(0).out;
    assert!(status.contains("[relays.disagree]") && !status.contains("replay"), "{status}");
}

#[test]
fn neither_another_secret_nor_another_service_in_its_own_group_is_a_problem() {
    let receiver = Receiver::start();
    let own = format_file(&receiver, "", &[("", "a?token=1", "")]);
    for second in [
        format_file(&receiver, "", &[("", "a?token=2", "headers = { x-key = 'env:HOME' }")]),
        format_file(&receiver, "[relay]\ngroup = 'crm'\n", &[CRM]),
    ] {
        let home = Home::with_outbox();
        let _relays = start_both(&home, [own.clone(), second]);
        home.append(&[("k1", "Placed")]);
        age_relays(&home);
        eventually("no warning is left", || {
            let status = home.postrider(&["status", "--check"]);
            assert!(!status.out.contains("relays.disagree"), "{}", status.out);
            assert!(!status.out.contains("consumer.stray"), "{}", status.out);
            (status.code == Some(0)).then_some(())
        });
        home.postrider(&["config", "plan"]).expect(0);
    }
}
