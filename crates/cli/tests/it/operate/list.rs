//! A list of members that changes or is wrong, and a file that is reloaded.

use super::fixture::{CONTROL, Relay, Tenants};
use crate::harness::eventually;

#[test]
fn the_log_names_a_member_that_changes_and_one_that_leaves() {
    let fleet = Tenants::new(3, "");
    let relay = fleet.start();
    relay.wait_for_state("asleep", 3);
    fleet.home.write("members/t01.toml", "[labels]\nregion = 'asia'");
    assert!(relay.process.wait_for_line("member_changed").contains("t01"));
    std::fs::remove_file(fleet.home.path("members/t02.toml")).expect("removed");
    assert!(relay.process.wait_for_line("member_removed").contains("t02"));
    assert_eq!(relay.get("/api/v1/members")["needsAttention"], false);
}

#[test]
fn the_events_of_a_member_wait_while_its_destination_is_missing() {
    let fleet = Tenants::new(2, "");
    fleet.edit("/{member}'", "/{member}/{label.region}'");
    let relay = fleet.start();
    relay.wait_for_state("asleep", 2);
    fleet.home.write("members/t00.toml", "[labels]");
    assert!(relay.process.wait_for_line("fleet.member").contains("t00"));
    fleet.append("t00", "Placed");
    fleet.append("t01", "Placed");
    fleet.wait_for_deliveries(1);
    relay.wait_for_state("asleep", 1);

    fleet.home.write("members/t00.toml", "labels.region = 'asia'");
    fleet.wait_for_deliveries(2);
    assert_eq!(fleet.list_paths(), ["/t01/us", "/t00/asia"]);
}

#[test]
fn losing_most_members_is_a_problem_until_a_reload_and_losing_all_stays_one() {
    let fleet = Tenants::new(3, CONTROL);
    let relay = fleet.start();
    relay.wait_for_state("asleep", 3);
    let remove = |name| std::fs::remove_file(fleet.home.path(name)).expect("removed");
    remove("members/t01.toml");
    remove("members/t02.toml");
    relay.wait_for_sample("postrider_fleet_problems 1\n");
    fleet.run("reload").expect(0);
    relay.wait_for_sample("postrider_fleet_problems 0\n");

    remove("members/t00.toml");
    relay.wait_for_sample("postrider_fleet_problems 1\n");
    for command in ["status --check", "doctor"] {
        assert!(fleet.run(command).expect(1).out.contains("the list has no member"), "{command}");
    }
}

#[test]
fn now_means_the_init_of_a_new_member() {
    let fleet = Tenants::new(1, "");
    fleet.run("init").expect(0);
    fleet.append("t00", "Before");
    fleet.edit("from = 'oldest'", "from = 'now'");
    fleet.run("init --member t00").expect(0);
    fleet.append("t00", "SignedUp");
    let relay = Relay::start(&fleet.home);
    fleet.wait_for_deliveries(1);
    relay.wait_for_state("asleep", 1);
    let [delivery] = &fleet.receiver.accepted()[..] else { panic!("more than one event") };
    assert!(delivery.body.contains("SignedUp"), "{}", delivery.body);
}

#[test]
fn the_doctor_reports_relays_with_another_file_and_a_reload_reaches_them_all() {
    let fleet = Tenants::new(2, CONTROL);
    let first = fleet.start();
    first.wait_for_sample("postrider_fleet_slots_held 16\n");
    fleet.edit("from = 'oldest'", "from = 'oldest'\nexclude_types = ['Audit']");
    let second = Relay::start(&fleet.home);
    second.wait_for_sample("postrider_fleet_slots_held 8\n");
    let has_finding = || {
        let doctor = fleet.run("doctor --json").json();
        let mut checks = doctor["checks"].as_array().expect("checks").iter();
        checks.any(|check| check["id"] == "relays.configurations" && check["outcome"] != "passed")
    };
    eventually("the files differ", || has_finding().then_some(()));

    fleet.run("reload").expect(0);
    for relay in [&first, &second] {
        relay.process.wait_for_line("config_reloaded");
    }
    assert!(!has_finding());
}
