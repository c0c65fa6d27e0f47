//! Commands that act on all members of a fleet, or on those with a label.

use std::net::TcpListener;

use postrider_store_sqlite::rusqlite::Connection;
use serde_json::Value;

use super::fixture::{CONTROL, Relay, Tenants, list_field};
use crate::harness::{Home, eventually};

/// Returns how many dead letters each member has in this state.
fn count_letters(fleet: &Tenants, state: &str) -> Vec<Value> {
    list_field(&fleet.run(&format!("dead-letters list --state {state} --json")).json(), "count")
}

#[test]
fn a_requeue_reaches_the_members_with_a_label_and_its_dry_run_reaches_none() {
    let fleet = Tenants::with_parked(3, &["t00", "t01", "t02"]);
    let listed = fleet.run("dead-letters list").expect(0).out;
    assert!(listed.starts_with("NAME") && listed.contains("\nt02 "), "{listed}");
    assert!(listed.ends_with("listed 3 dead letters in 3 of 3 members\n"), "{listed}");

    let requeue = "dead-letters requeue --state parked --label region=eu";
    let dry = fleet.run(&format!("{requeue} --dry-run")).expect(0).out;
    assert!(dry.ends_with("would requeue 2 dead letters in 2 of 2 members\n"), "{dry}");
    let one = fleet.run("dead-letters drop --all --member t01 --dry-run").expect(0);
    assert_eq!(one.out, "1 would be dropped\n");
    assert_eq!(count_letters(&fleet, "parked"), [1, 1, 1]);

    let done = fleet.run(&format!("{requeue} --reason fixed --json")).expect(0);
    let done = done.expect_stderr(&["] t00: 1 requeued", "] t02: 1 requeued", "[2/2]"]).json();
    assert_eq!(list_field(&done, "name"), ["t00", "t02"]);
    assert_eq!(done["members"][1]["result"]["requeued"], 1);
    assert_eq!(count_letters(&fleet, "requeued"), [1, 0, 1]);
    assert!(fleet.run("history --member t02").out.contains("fixed"));
}

#[test]
fn a_member_that_fails_stops_no_other_and_fails_the_command() {
    let fleet = Tenants::with_parked(2, &["t00", "t01"]);
    fleet.add_damaged("damaged");
    fleet.home.write("members/typo.toml", "[labels");
    let done = fleet.run("dead-letters requeue --all --all-members --json").expect(1).json();
    assert_eq!(list_field(&done, "ok"), [false, true, true, false]);
    assert_eq!(["count", "failed", "total"].map(|name| &done[name]), [2, 2, 4]);
    assert!(done["members"][0]["error"].is_string(), "{done}");

    // The labels of an invalid member are unknown, so it is not passed over in silence.
    let text = fleet.run("pause --label region=us").expect(1).out;
    assert!(text.contains("t01: paused") && text.contains("typo: failed"), "{text}");
    assert!(!text.contains("damaged") && !text.contains("t00"), "{text}");
}

#[test]
fn a_database_that_hangs_is_given_up() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("bound");
    let address = silent.local_addr().expect("bound");
    let home = Home::new();
    let config = format!(
        "[[route]]\nname = 'a'\n[route.source]\nkind = 'postgres-feed'\n\
         url = 'postgres://app@{address}/a'\nconnect_timeout = '2m'\n\
         [[route]]\nname = 'b'\n[route.source]\nkind = 'sqlite'\nurl = 'b.db'\n\
         [[route.sink]]\nkind = 'jsonl'\npath = 'b.jsonl'\n"
    );
    home.write("postrider.toml", config);
    home.postrider(&["init", "--route", "b"]).expect(0);
    home.start(&["pause", "--all-members", "--parallel", "1"]).wait_for_line("[1/2] b: paused");
    let late = home.postrider(&["resume", "--all-members", "--timeout", "500ms"]);
    late.expect(1).expect_stderr(&["a: failed: not finished within"]);
}

#[test]
fn a_selection_that_cannot_be_meant_is_refused_and_changes_nothing() {
    let fleet = Tenants::with_parked(2, &["t00", "t01"]);
    for (command, text) in [
        ("dead-letters requeue --all --label region=asia", "no member has the label region=asia"),
        ("verify --label region=eu --label region=us", "region=eu and region=us"),
        ("dead-letters requeue --all --label region=", "NAME=VALUE"),
        ("dead-letters requeue --all-members", "no dead letter is selected"),
        ("dead-letters requeue --all --all-members --member t00", "do not go with"),
        ("dead-letters drop --id 1 --all-members --yes", "--id needs --member"),
        ("dead-letters drop --all --all-members", "delete 2 dead letters in 2 of 2 members?"),
        ("dead-letters skip --all --label region=eu", "add --yes"),
        ("dead-letters drop --all --yes", "add --all-members"),
        ("replay --from oldest --all-members", "add --yes"),
        ("replay --from 01JFX6V3B00000000000000000 --all-members --yes", "one database"),
        ("consumers remove webhook --all-members --yes", "still in the configuration"),
        ("snapshot public.orders", "works only with kind"),
        ("snapshot public.orders --all-members --wait", "--wait follows one database"),
        ("resume --relay web-1 --dry-run", "cannot be used with"),
    ] {
        assert_eq!(fleet.run(command).expect(2).expect_stderr(&[text]).out, "", "{command}");
    }
    assert_eq!(count_letters(&fleet, "parked"), [1, 1]);
    fleet.run("dead-letters drop --all --label region=us --yes").expect(0);
    assert_eq!(count_letters(&fleet, "parked"), [1, 0]);
    Tenants::new(0, "").run("pause --all-members").expect(2).expect_stderr(&["has no member"]);
}

#[test]
fn a_change_that_names_no_member_is_made_unasked_only_if_it_concerns_exactly_one() {
    let fleet = Tenants::with_parked(3, &["t01"]);
    fleet.run("dead-letters drop --all --yes").expect(2);
    fleet.run("dead-letters requeue --state parked").expect(0);
    assert_eq!(count_letters(&fleet, "requeued"), [0, 1, 0]);

    let count_pauses = || list_field(&fleet.run("resume --dry-run --json").json(), "count");
    fleet.run("pause --all-members --dry-run").expect(0);
    assert!(fleet.run("pause --member t01 --dry-run").expect(0).out.starts_with("would pause"));
    fleet.run("pause --label region=eu").expect(0);
    fleet.run("resume").expect(2).expect_stderr(&["end 2 pauses in 2 of 3 members"]);
    assert_eq!(count_pauses(), [1, 0, 1]);
    fleet.run("resume --member t00").expect(0);

    // A member that can't be read may be the one that was meant.
    fleet.add_damaged("z");
    fleet.run("resume").expect(2).expect_stderr(&["z: failed"]);
    std::fs::remove_file(fleet.home.path("members/z.toml")).expect("removed");
    fleet.run("resume").expect(0);
    assert_eq!(count_pauses(), [0, 0, 0]);
}

#[test]
fn verify_names_the_member_that_misses_events_and_a_replay_sends_each_members_own() {
    let fleet = Tenants::new(3, "");
    fleet.run("init").expect(0);
    for member in ["t00", "t01"] {
        fleet.append(member, "Placed");
        fleet.run(&format!("run --once --member {member}")).expect(0);
    }
    assert!(fleet.run("verify").expect(0).out.contains("t01: events: 1; webhook balanced"));
    let database = Connection::open(fleet.home.path("t01.db")).expect("opened");
    database.execute("UPDATE postrider_checkpoint SET published = 0", []).expect("changed");
    let verified = fleet.run("verify --json").expect(1).json();
    assert_eq!(list_field(&verified, "ok"), [true, false, true]);
    let problem = verified["members"][1]["warnings"][0].as_str().expect("a problem");
    assert!(problem.ends_with("--sink webhook --member t01"), "{problem}");

    let dry = fleet.run("replay --from oldest --all-members --dry-run --json").expect(0).json();
    assert_eq!(list_field(&dry, "count"), [1, 1, 0]);
    assert_eq!(fleet.list_paths(), ["/t00", "/t01"]);
    fleet.run("replay --from oldest --label region=us --yes").expect(0);
    assert_eq!(fleet.list_paths(), ["/t00", "/t01", "/t01"]);
}

/// The question needs a terminal, which util-linux's `script` provides.
#[test]
#[cfg(target_os = "linux")]
fn a_confirmed_replay_leaves_out_the_events_that_were_appended_during_its_question() {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::process::Stdio;

    let fleet = Tenants::new(2, "");
    fleet.run("init").expect(0);
    fleet.append("t00", "Placed");
    fleet.append("t01", "Placed");
    let args = ["replay", "--from", "oldest", "--all-members"];
    let mut command = fleet.home.command_after(r#"exec script -qec "'$0' $*" /dev/null"#, &args);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("started");
    let mut keyboard = child.stdin.take().expect("a pipe");
    let mut screen = BufReader::new(child.stdout.take().expect("a pipe"));
    let mut shown = Vec::new();
    while !shown.ends_with(b"[y/N]") && screen.read_until(b']', &mut shown).expect("read") > 0 {}
    fleet.append("t00", "Paid");
    keyboard.write_all(b"y\n").expect("answered");
    screen.read_to_end(&mut shown).expect("read");
    let shown = String::from_utf8_lossy(&shown);
    assert!(child.wait().expect("ended").success(), "{shown}");
    assert!(shown.contains("replayed 2 events in 2 of 2 members"), "{shown}");
    assert_eq!(fleet.list_paths().len(), 2);
}

#[test]
fn the_remedy_for_parked_dead_letters_names_the_member_and_is_given_once() {
    let fleet = Tenants::with_parked(2, &["t01"]);
    let found = "there is 1 dead letter, and it needs an operator";
    let remedy = "read the reasons with postrider dead-letters list --state parked --member t01, \
                  correct the cause, and run postrider dead-letters requeue --state parked \
                  --member t01";
    for command in ["status", "status --member t01", "doctor", "doctor --member t01"] {
        let text = fleet.run(command).out;
        assert!(text.contains(remedy), "{text}");
        assert_eq!(text.matches("read the reasons").count(), 1, "{text}");
    }
    let relay = fleet.start();
    relay.wait_for_state("asleep", 2);
    let finding = eventually("the console has the finding", || {
        let page = relay.get("/members/t01/api/v1/attention");
        page["findings"].as_array()?.iter().find(|one| one["id"] == "letters.parked").cloned()
    });
    assert_eq!([&finding["found"], &finding["remedy"]], [found, remedy]);
}

#[test]
fn a_former_sink_is_removed_from_every_member_that_has_it() {
    let fleet = Tenants::with_parked(3, &["t00", "t02"]);
    fleet.edit("kind = 'webhook'", "name = 'new'\nkind = 'webhook'");
    let count = |command: &str| list_field(&fleet.run(command).expect(0).json(), "count");
    assert_eq!(count("consumers remove webhook --dry-run --json"), [1, 0, 1]);
    assert_eq!(count("consumers list --json"), [1, 0, 1]);
    assert_eq!(count("consumers remove webhook --all-members --yes --json"), [1, 0, 1]);
    assert_eq!(count("consumers list --json"), [0, 0, 0]);
}

#[test]
fn the_remedies_for_one_member_run_as_printed_and_leave_the_others_alone() {
    let fleet = Tenants::with_parked(2, &["t00", "t01"]);
    assert!(fleet.run("doctor").out.contains("with --all-members or --label"));
    let doctor = fleet.run("doctor --json").json();
    let checks = doctor["checks"].as_array().expect("checks");
    let refused = checks.iter().find(|it| it["member"] == "t01" && it["id"] == "webhook.refused");
    let remedy = refused.and_then(|it| it["remedy"].as_str()).expect("a remedy");
    let commands = remedy.split(';').filter_map(|step| Some(step.split_once("postrider ")?.1));
    let commands = Vec::from_iter(commands);
    assert_eq!(commands[0], "dead-letters show 1 --payload --member t01");
    for command in commands {
        fleet.run(command).expect(0);
    }
    assert_eq!(count_letters(&fleet, "parked"), [1, 0]);

    fleet.run("pause --all-members").expect(0);
    let status = fleet.run("status").out;
    assert!(status.contains("resume --sink webhook --member t01 ends the pause"), "{status}");
    fleet.edit("kind = 'webhook'", "name = 'new'\nkind = 'webhook'");
    let status = fleet.run("status --member t00").out;
    assert!(status.contains("postrider consumers remove \"webhook\" --member t00"), "{status}");
}

#[test]
fn reload_and_history_need_no_control_database() {
    let fleet = Tenants::new(2, "");
    let relay = fleet.start();
    relay.wait_for_state("asleep", 2);
    fleet.edit("/{member}'\nallow_private", "/new/{member}'\nallow_private");
    let text = fleet.run("reload --reason moved").expect(0).out;
    assert!(text.ends_with("requested 2 reloads in 2 of 2 members\n"), "{text}");
    eventually("the new address is in force", || {
        fleet.append("t00", "Placed");
        std::thread::sleep(std::time::Duration::from_millis(250));
        fleet.list_paths().iter().any(|path| path == "/new/t00").then_some(())
    });
    let history = fleet.run("history").expect(0).out;
    assert_eq!(history.matches("moved").count(), 2, "{history}");
    assert_eq!(list_field(&fleet.run("history --limit 1 --json").json(), "count"), [1, 1]);
}

#[test]
fn the_drain_of_one_members_relay_ends_without_the_members_name() {
    for settings in ["", CONTROL] {
        let fleet = Tenants::new(2, settings);
        fleet.edit("sleep_after = '2s'", "sleep_after = 'off'");
        fleet.run("init").expect(0);
        let _relay = Relay::start(&fleet.home);
        let id = eventually("the member has a relay", || {
            let status = fleet.run("status --member t01 --json").json();
            status["relays"][0].as_str().map(str::to_owned)
        });
        fleet.run(&format!("drain {id} --member t01")).expect(0);
        let resume = format!("resume --relay {id} --json");
        let count = || fleet.run(&resume).expect(0).json()["resumed"].as_array().map(Vec::len);
        assert_eq!([count(), count()], [Some(1), Some(0)]);
    }
}

#[test]
fn a_route_without_the_named_sink_is_not_concerned() {
    let home = Home::new();
    let routes = ["a", "b"].map(|name| {
        format!(
            "[[route]]\nname = '{name}'\n[route.source]\nkind = 'sqlite'\nurl = '{name}.db'\n\
             [[route.sink]]\nname = '{name}hook'\nkind = 'jsonl'\npath = '{name}.jsonl'\n"
        )
    });
    home.write("postrider.toml", routes.concat());
    let run = |words: &str| home.postrider(&Vec::from_iter(words.split(' ')));
    run("init").expect(0);
    let paused = run("pause --sink ahook --all-members --json").expect(0).json();
    assert_eq!(list_field(&paused, "count"), [1, 0]);
    run("replay --from oldest --sink ahook --dry-run").expect(0);
    run("pause --sink chook --all-members").expect(2).expect_stderr(&["has a sink \"chook\""]);

    // The pause of a sink that has left the configuration can still be ended.
    home.write("postrider.toml", routes.concat().replace("ahook", "chook"));
    let resumed = run("resume --sink ahook --all-members --json").expect(0).json();
    assert_eq!(list_field(&resumed, "count"), [1, 0]);
}

#[test]
fn a_preview_is_reported_neither_as_a_dry_run_nor_as_a_change() {
    let fleet = Tenants::with_parked(1, &[]);
    for (command, is_dry_run) in [("resume --json", false), ("resume --json --dry-run", true)] {
        assert_eq!(
            fleet.run(command).expect(0).json()["members"][0]["result"]["dryRun"],
            is_dry_run
        );
    }
    fleet.add_damaged("z");
    for (command, is_change) in [("resume", false), ("resume --all-members", true)] {
        let text = fleet.run(command).expect(1).out;
        assert_eq!(text.contains("changed in part"), is_change, "{text}");
    }
}
