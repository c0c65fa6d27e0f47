//! The front pages of several relays agree with the members' databases.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use super::fixture::{CONTROL, Relay, Tenants};
use crate::harness::eventually;

/// Returns each member's name, pending events and dead letters, in the order of the names.
fn list_figures(answer: &Value) -> Vec<String> {
    let members = answer["members"].as_array().expect("members").iter();
    let format = |one: &Value| format!("{} {} {}", one["name"], one["pending"], one["deadLetters"]);
    let mut figures = Vec::from_iter(members.map(format));
    figures.sort();
    figures
}

/// Waits until the databases have these sums of pending events and dead letters, and then until
/// each front page has every member's figures. Prints how long that took.
#[track_caller]
fn wait_for_agreement(fleet: &Tenants, relays: &[Relay], step: &str, sums: [u64; 2]) {
    let began = Instant::now();
    let truth = eventually(step, || {
        std::thread::sleep(Duration::from_millis(250));
        let status = fleet.run("status --json").json();
        (status["pending"] == sums[0] && status["deadLetters"] == sums[1]).then_some(status)
    });
    let truth = list_figures(&truth);
    let mut times = vec![began.elapsed()];
    for relay in relays {
        eventually(step, || {
            let page = relay.get("/api/v1/members?limit=100");
            (page["outdated"] == 0 && list_figures(&page) == truth).then_some(())
        });
        times.push(began.elapsed());
    }
    println!("{step}: the databases, and then each front page, after {times:.1?}");
}

#[test]
fn a_paused_backlog_that_grows_is_counted_while_its_member_sleeps() {
    let fleet = Tenants::new(1, "");
    let relay = fleet.start();
    fleet.append("t00", "Placed");
    fleet.wait_for_deliveries(1);
    fleet.run("pause --member t00").expect(0);
    for pending in 1..=3 {
        relay.wait_for_state("asleep", 1);
        fleet.append("t00", "Placed");
        eventually("the backlog is counted", || {
            (relay.get("/api/v1/members")["pending"] == pending).then_some(())
        });
    }
}

#[test]
#[ignore = "slow"]
fn three_relays_agree_with_forty_databases_also_after_one_is_killed() {
    let fleet = Tenants::new(40, CONTROL);
    let mut relays = vec![fleet.start(), Relay::start(&fleet.home), Relay::start(&fleet.home)];
    let append = |first: usize, event_type: &str| {
        for number in (first..40).step_by(2) {
            fleet.append(&format!("t{number:02}"), event_type);
        }
    };
    for relay in &relays {
        eventually("it has slots", || {
            let held = relay.get("/api/v1/members")["slotsHeld"].as_u64()?;
            (5..=6).contains(&held).then_some(())
        });
    }
    append(0, "Placed");
    append(1, "Refund");
    fleet.wait_for_deliveries(20);
    wait_for_agreement(&fleet, &relays, "refusals", [0, 20]);

    // The members with even numbers have this label. No relay may deliver before it sees the pause.
    fleet.run("pause --label region=eu").expect(0);
    eventually("the pauses are in force", || {
        let page = relays[0].get("/api/v1/members?limit=100");
        let members = page["members"].as_array()?;
        (members.iter().filter(|one| one["pauses"] == 1).count() == 20).then_some(())
    });
    for pending in [20, 40] {
        append(0, "Paid");
        wait_for_agreement(&fleet, &relays, "a paused backlog", [pending, 20]);
    }
    fleet.run("dead-letters drop --all --label region=us --yes").expect(0);
    wait_for_agreement(&fleet, &relays, "dropped dead letters", [40, 0]);

    relays.pop().expect("a relay").process.send_signal(Signal::KILL);
    append(0, "Shipped");
    append(1, "Refund");
    wait_for_agreement(&fleet, &relays, "a killed relay", [60, 20]);
    fleet.run("resume --all-members").expect(0);
    wait_for_agreement(&fleet, &relays, "the end of the pause", [0, 20]);
}
