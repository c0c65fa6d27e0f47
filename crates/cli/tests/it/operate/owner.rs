//! An outbox serves the route or member that used it first, until an operator moves it.

use rustix::process::Signal;

use super::fixture::{Relay, Tenants};
use crate::harness::{Home, append, eventually};

#[test]
fn a_copied_entry_gets_no_event_while_the_owner_is_away_or_after_a_restart() {
    let fleet = Tenants::new(3, "");
    let relay = fleet.start();
    fleet.home.write("members/copy.toml", "source.url = 't00.db'");
    relay.process.wait_for_line("fleet.same-database");
    assert!(relay.process.wait_for_line("fleet.owner").contains("belongs to"));
    std::fs::remove_file(fleet.home.path("members/t00.toml")).expect("removed");
    relay.process.wait_for_line("member_removed");
    fleet.append("t00", "Placed");
    let count_wakes = || {
        let metrics = relay.wait_for_sample("\npostrider_fleet_wakes_total ");
        let line = metrics.lines().find_map(|one| one.strip_prefix("postrider_fleet_wakes_total "));
        line.expect("a sample").parse::<u64>().expect("a count")
    };
    // The other two members start at most once.
    let before = count_wakes();
    eventually("the copy has tried again", || (count_wakes() > before + 4).then_some(()));
    fleet.run("status --check").expect(1);
    fleet.run("replay --member copy --from oldest").expect(3).expect_stderr(&["--take-over"]);
    drop(relay);

    fleet.home.write("members/t00.toml", "");
    let _relay = Relay::start(&fleet.home);
    fleet.wait_for_deliveries(1);
    assert_eq!(fleet.list_paths(), ["/t00"]);
}

#[test]
fn a_member_with_the_address_of_an_idle_outbox_of_another_is_reported() {
    let fleet = Tenants::new(2, "");
    let relay = fleet.start();
    fleet.append("t00", "Placed");
    fleet.wait_for_deliveries(1);
    relay.process.send_signal(Signal::TERM);
    assert_eq!(relay.process.wait_for_exit(), Some(0));
    std::fs::remove_file(fleet.home.path("members/t00.toml")).expect("removed");
    fleet.home.write("members/t01.toml", "source.url = 't00.db'");
    let relay = Relay::start(&fleet.home);
    assert!(relay.process.wait_for_line("fleet.owner").contains("t01"));
}

fn add_copy(fleet: &Tenants, name: &str) {
    let template = rusqlite::Connection::open(fleet.home.path("t00.db")).expect("opened");
    let copy = fleet.home.path(&format!("{name}.db"));
    template.execute("VACUUM INTO ?1", [copy.to_str().expect("text")]).expect("copied");
    fleet.home.write(&format!("members/{name}.toml"), "");
}

#[test]
fn a_copy_of_a_blank_template_gets_its_owner_by_itself_and_keeps_it() {
    let fleet = Tenants::new(1, "");
    fleet.run("init").expect(0);
    add_copy(&fleet, "new");
    fleet.run("init --member new").expect(0);
    std::fs::remove_file(fleet.home.path("members/new.toml")).expect("removed");
    fleet.home.write("members/wrong.toml", "source.url = 'new.db'");
    fleet.run("init --member wrong").expect(3).expect_stderr(&["member new"]);
}

#[test]
fn a_file_for_one_database_replays_a_members_events_but_does_not_deliver_them() {
    let fleet = Tenants::new(1, "");
    fleet.run("init").expect(0);
    fleet.append("t00", "Placed");
    let file = "source = { kind = 'sqlite', url = 't00.db' }\nadmin.listen = 'off'\n\
        sink = [{ kind = 'jsonl', path = 'audit.jsonl' }]";
    fleet.home.write("one.toml", file);
    fleet.run("--config one.toml replay --from oldest").expect(0);
    assert_eq!(fleet.home.read_lines("audit.jsonl").lines().count(), 1);
    fleet.run("--config one.toml run --once").expect_stderr(&["belongs to"]);
}

#[test]
fn a_copy_with_an_event_becomes_a_new_member_by_the_printed_command() {
    let fleet = Tenants::new(1, "");
    fleet.run("init").expect(0);
    fleet.append("t00", "Placed");
    add_copy(&fleet, "new");
    let remedy = "init --take-over --member new";
    assert!(fleet.run("init").expect(1).out.contains(remedy));
    fleet.run("init --take-over").expect(2).expect_stderr(&["add --member"]);
    assert!(fleet.run(remedy).expect(0).out.contains("took the outbox over from t00"));

    std::fs::remove_file(fleet.home.path("members/t00.toml")).expect("removed");
    let _relay = Relay::start(&fleet.home);
    fleet.wait_for_deliveries(1);
    assert_eq!(fleet.list_paths(), ["/new"]);
}

#[test]
fn a_route_in_another_file_is_refused_and_cannot_take_over_from_a_running_relay() {
    let home = Home::new();
    for name in ["first", "second"] {
        let config = format!(
            "[admin]\nlisten = '127.0.0.1:0'\n[[route]]\nname = '{name}'\n\
             source = {{ kind = 'sqlite', url = 'app.db' }}\n\
             sink = [{{ kind = 'jsonl', path = '{name}.jsonl' }}]"
        );
        home.write(&format!("{name}.toml"), config);
    }
    let first = home.start(&["--config", "first.toml", "run", "--init"]);
    first.wait_for_line("delivering");
    let deliver = |name: &str| {
        append(&home.path("app.db"), &[("a", "Placed")]);
        eventually(name, || (home.read_lines(name).lines().count() == 1).then_some(()));
    };
    eventually("it has an outbox", || {
        (home.postrider(&["--config", "first.toml", "status"]).code == Some(0)).then_some(())
    });
    deliver("first.jsonl");
    let second = |args: &[&str]| {
        home.postrider(&[&["--config", "second.toml", "--route", "second"], args].concat())
    };
    assert!(second(&["doctor"]).expect(1).out.contains("belongs to the route or member first"));
    second(&["init", "--take-over"]).expect(2).expect_stderr(&["a relay still delivers"]);
    first.send_signal(Signal::TERM);
    assert_eq!(first.wait_for_exit(), Some(0));

    second(&["init", "--take-over"]).expect(0);
    let _second = home.start(&["--config", "second.toml", "run"]);
    deliver("second.jsonl");
}
