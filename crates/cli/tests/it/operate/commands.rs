//! `init`, `status`, `doctor`, `config check`, and selecting one route or member.

use std::net::TcpListener;

use rustix::process::Signal;

use super::fixture::{CONTROL, Relay, Tenants, list_field};
use crate::harness::{Home, append, eventually};

#[test]
fn init_goes_past_bad_members_and_a_second_run_completes_it() {
    let fleet = Tenants::new(3, CONTROL);
    fleet.add_damaged("damaged");
    fleet.home.write("members/typo.toml", "[labels");
    let first = fleet.run("init --json --parallel 1").expect(1);
    let first = first.expect_stderr(&["control database: ready", "damaged: failed", "[5/5]"]);
    assert_eq!(list_field(&first.json(), "ready"), [false, true, true, true, false]);
    fleet.run("config check").expect(2).expect_stderr(&["member \"typo\": ", "typo.toml"]);
    fleet.append("t01", "Kept");
    assert_eq!(fleet.run("init --allow-failures --quiet").expect(0).err, "");

    std::fs::remove_file(fleet.home.path("damaged.db")).expect("removed");
    fleet.home.write("members/typo.toml", "");
    assert!(fleet.run("init").expect(0).out.contains("ready: 5 of 5 members"));
    assert!(fleet.run("config check").expect(0).out.contains("a fleet of 5 members"));
    assert!(fleet.run("tail --member t01 --from oldest --no-follow").out.contains("Kept"));
}

#[test]
fn a_server_that_hangs_holds_up_no_other_one() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("bound");
    let address = silent.local_addr().expect("bound");
    let route = |name: &str, source: &str| {
        format!("[[route]]\nname = '{name}'\n[route.source]\n{source}\n")
    };
    let hanging = ["a", "b"].map(|name| {
        let url = format!("postgres://app@{address}/{name}");
        route(name, &format!("kind = 'postgres-feed'\nurl = '{url}'\nconnect_timeout = '2m'"))
    });
    let home = Home::new();
    home.write("postrider.toml", hanging.concat() + &route("c", "kind = 'sqlite'\nurl = 'c.db'"));
    home.start(&["init", "--parallel", "1"]).wait_for_line("[1/3] c: ready");
    let late = ["a: failed: not finished within", "b: failed: not finished within"];
    home.postrider(&["init", "--timeout", "500ms"]).expect(1).expect_stderr(&late);
}

#[test]
fn status_and_doctor_sum_up_and_put_the_worst_first() {
    let fleet = Tenants::new(11, "");
    let relay = fleet.start();
    fleet.append("t03", "Placed");
    relay.wait_for_sample("postrider_published_total{sink=\"webhook\"} 1\n");
    relay.wait_for_state("asleep", 11);
    fleet.run("status --check").expect(0);
    assert_eq!(fleet.run("doctor").expect(0).out.matches("admin.public_metrics").count(), 1);
    fleet.run("reload --member t00").expect(0);
    relay.process.wait_for_line("config_reloaded");

    fleet.append("t10", "Refund");
    ["y", "z"].into_iter().for_each(|name| fleet.add_damaged(name));
    relay.wait_for_sample("postrider_member_dead_letters{member=\"t10\"} 1\n");
    let status = fleet.run("status --check --json").expect(1).json();
    assert_eq!(list_field(&status, "name")[..3], ["y", "z", "t10"]);
    assert_eq!(["total", "published", "deadLetters"].map(|name| &status[name]), [13, 1, 1]);
    let text = fleet.run("status").expect(0).out;
    assert!(text.starts_with("3 of 13 members") && !text.contains("t09"), "{text}");
    assert!(text.contains("add --member NAME to run a command"), "{text}");
    assert!(fleet.run("status --all").out.contains("t09"));

    let doctor = fleet.run("doctor --json").expect(1).json();
    let checks = doctor["checks"].as_array().expect("checks");
    let parked = checks.iter().filter(|one| one["id"] == "letters.parked");
    assert_eq!(Vec::from_iter(parked.map(|one| &one["member"])), ["t10"]);
    let text = fleet.run("doctor").expect(1).out;
    assert!(text.contains("(y: source)") && text.contains("also:   z\n"), "{text}");
}

#[test]
fn the_sums_of_status_say_when_a_members_figure_is_missing() {
    let fleet = Tenants::new(2, "");
    fleet.run("init").expect(0);
    let read_pending = || {
        let text = fleet.run("status").expect(0).out;
        let sums = text.lines().find(|line| line.starts_with("(all)")).expect("the sums");
        sums.split_whitespace().nth(4).expect("the column PENDING").to_owned()
    };
    fleet.append("t00", "Placed");
    assert_eq!(read_pending(), "-");
    fleet.run("run --once --member t00").expect(0);
    fleet.run("run --once --member t01").expect(0);
    fleet.append("t00", "Placed");
    assert_eq!(read_pending(), "1");
    fleet.add_damaged("z");
    assert_eq!(read_pending(), "1+");
}

#[test]
fn the_doctor_groups_entries_only_if_they_have_the_same_mistake() {
    let fleet = Tenants::new(1, "");
    fleet.run("init").expect(0);
    for (name, text) in [("x", "[source]\nnone = 1"), ("y", "[labels"), ("z", "[labels")] {
        fleet.home.write(&format!("members/{name}.toml"), text);
    }
    let text = fleet.run("doctor").expect(1).out;
    let parts = ["(x: member)", "(y: member)", "also:   z\n"];
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

#[test]
fn a_command_for_one_database_asks_for_the_member_and_then_works() {
    let fleet = Tenants::new(2, "");
    fleet.run("init").expect(0);
    fleet.append("t01", "Placed");
    let alone = fleet.home.start(&["run", "--member", "t01"]);
    fleet.wait_for_deliveries(1);
    alone.send_signal(Signal::TERM);
    assert_eq!(alone.wait_for_exit(), Some(0));
    let probe = format!("probe --events 10 --to webhook=http://{}/test", fleet.receiver.address);
    for command in [
        "tail --no-follow",
        "replay --from oldest",
        "prune",
        "doctor --fix --yes",
        &probe,
        "init --sql",
        "init --remove --yes",
    ] {
        fleet.run(command).expect(2).expect_stderr(&["add --member NAME"]);
        fleet.run(&format!("{command} --member t01")).expect(0);
    }
    assert_eq!(list_field(&fleet.run("status --json").json(), "state"), ["failing", "idle"]);
    fleet.run("status --member t000").expect(2).expect_stderr(&["did you mean \"t00\""]);
    fleet.run("--route t00 status --member t01").expect(2).expect_stderr(&["not both"]);
    fleet.run("status --source t00.db --member t00").expect(2).expect_stderr(&["leave out"]);
}

#[test]
fn routes_share_one_listener_and_one_needs_no_secret_of_another() {
    let home = Home::new();
    let routes = ["orders", "billing"].map(|name| {
        home.write(name, format!("{name}.db"));
        format!(
            "[[route]]\nname = '{name}'\n[route.source]\nkind = 'sqlite'\nurl = 'file:{name}'\n\
             partitions = 1\n\
             [[route.sink]]\nkind = 'jsonl'\npath = '{name}.jsonl'\nfrom = 'oldest'\n"
        )
    });
    home.write("postrider.toml", routes.concat() + "[admin]\nlisten = '127.0.0.1:0'");
    assert!(home.postrider(&["config", "check"]).expect(0).out.contains("routes orders, billing"));
    home.postrider(&["init"]).expect(0);
    let relay = Relay::start(&home);
    append(&home.path("billing.db"), &[("a", "Paid")]);
    relay.wait_for_sample("postrider_published_total{route=\"billing\",sink=\"jsonl\"} 1\n");
    relay.wait_for_sample("postrider_ready{route=\"orders\"} 1\n");
    let url = format!("http://{}", relay.address);
    let ask = |flag: &str| home.postrider(&["status", "--url", &url, "--json", flag]);
    relay.wait_for_state("awake", 2);
    assert_eq!(list_field(&ask("--check").expect(0).json(), "state"), ["awake"; 2]);
    eventually("its own figures", || {
        (ask("--route=billing").json()["sinks"][0]["published"] == 1).then_some(())
    });
    home.postrider(&["reload", "--route", "orders"]).expect(0);
    home.postrider(&["pause"]).expect(2).expect_stderr(&["--route with one of orders, billing"]);
    home.postrider(&["pause", "--route", "x"]).expect(2).expect_stderr(&["no route \"x\""]);
    std::fs::remove_file(home.path("billing")).expect("removed");
    home.postrider(&["pause", "--route", "orders"]).expect(0);
}
