//! Every relay shows the same figures, whichever of them does the work.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::fixture::{CONTROL, Relay, Tenants, VIEWER, list_field};
use crate::harness::{Home, Receiver, eventually};

/// Waits until the relay's front page has current figures of which `is_wanted` approves.
#[track_caller]
fn wait_for_page(relay: &Relay, is_wanted: impl Fn(&Value) -> bool) -> Value {
    eventually("the front page has the figures", || {
        let page = relay.get("/api/v1/members");
        (page["outdated"] == 0 && is_wanted(&page)).then_some(page)
    })
}

/// Starts a fleet of six members on two relays, and waits until both show that all is well.
fn start_pair(fleet: &Tenants) -> [Relay; 2] {
    let relays = [fleet.start(), Relay::start(&fleet.home)];
    for relay in &relays {
        relay.wait_for_sample("postrider_fleet_slots_held 8\n");
    }
    for relay in &relays {
        wait_for_page(relay, |page| {
            list_field(page, "fleetState") == ["asleep"; 6] && page["needsAttention"] == false
        });
    }
    relays
}

/// Starts two relays of a route with one partition. `keys` are further lines of its sink.
fn start_route(home: &Home, receiver: &Receiver, keys: &str) -> [Relay; 2] {
    let config = format!(
        "[source]\nkind = 'sqlite'\nurl = 'app.db'\npartitions = 1\n\
         [admin]\nlisten = '127.0.0.1:0'\nviewer_token = '{VIEWER}'\n\
         [[sink]]\nkind = 'webhook'\nurl = 'http://{}/'\nallow_private = true\n\
         unsigned = true\nfrom = 'oldest'\n{keys}",
        receiver.address
    );
    home.write("postrider.toml", config);
    home.postrider(&["init"]).expect(0);
    [Relay::start(home), Relay::start(home)]
}

fn read_status(home: &Home, relay: &Relay) -> String {
    let mut status = home.command(&["status", "--url", &format!("http://{}", relay.address)]);
    let status = status.env("POSTRIDER_TOKEN", VIEWER).output().expect("run").stdout;
    String::from_utf8_lossy(&status).into_owned()
}

fn open_control(fleet: &Tenants) -> rusqlite::Connection {
    let control = rusqlite::Connection::open(fleet.home.path("control.db")).expect("opened");
    control.busy_timeout(Duration::from_secs(60)).expect("set");
    control
}

#[test]
fn every_relay_shows_a_failing_member_and_the_dead_letters_of_all() {
    let fleet = Tenants::new(6, CONTROL);
    let relays = start_pair(&fleet);
    (0..6).for_each(|number| fleet.append(&format!("t{number:02}"), "Refund"));
    fleet.add_damaged("zeta");
    let pages = relays.each_ref().map(|relay| {
        let is_complete =
            |page: &Value| page["deadLetters"] == 6 && page["members"][0]["code"].is_string();
        wait_for_page(relay, is_complete)
    });
    assert_eq!(pages[0]["members"][0]["relay"], pages[1]["members"][0]["relay"]);
    for (relay, page) in relays.iter().zip(&pages) {
        assert_eq!(page["summary"], "7 of 7 members to look at.");
        assert_eq!(page["members"][0]["fleetState"], "failing");
        assert_eq!(relay.call(VIEWER, "GET /readyz?member=zeta", "").0, 503);
        assert_eq!(relay.call(VIEWER, "GET /readyz?member=t00", "").0, 200);

        let id = page["members"][1]["relay"].as_str().expect("a relay");
        let name = page["members"][1]["name"].as_str().expect("a name");
        let (_, html) = relay.call(VIEWER, &format!("GET /members/{name}"), "");
        assert!(html.contains(id) && html.contains(&format!("{name}.db")), "{html}");
        assert!(relay.call(VIEWER, "GET /relays", "").1.contains(id));
        // Each of these pages has a link in the menu, and one on a tile.
        let (_, front) = relay.call(VIEWER, "GET /members", "");
        for link in ["href=\"/relays\"", "href=\"/causes\""] {
            assert_eq!(front.matches(link).count(), 2, "{front}");
        }
        let listed = relay.get("/api/v1/relays");
        assert_eq!([0, 1].map(|at| &listed["relays"][at]["slots"]), [8, 8]);

        let status = read_status(&fleet.home, relay);
        assert!(status.contains("7 in all, 1 failing"), "{status}");
    }

    let sql = "SELECT group_concat(content) FROM postrider_record";
    let stored: String = open_control(&fleet).query_row(sql, [], |row| row.get(0)).expect("rows");
    assert!(stored.contains("sqlite.damaged") && !stored.contains("zeta.db"), "{stored}");
    assert!(!stored.contains("not a database"), "{stored}");
}

#[test]
fn figures_are_old_while_the_control_database_fails_and_outlive_a_killed_relay() {
    let fleet = Tenants::new(6, CONTROL);
    let [first, second] = start_pair(&fleet);
    (0..6).for_each(|number| fleet.append(&format!("t{number:02}"), "Refund"));
    for relay in [&first, &second] {
        wait_for_page(relay, |page| page["deadLetters"] == 6);
    }
    let has_others = |relay: &Relay| relay.get("/api/v1/members?state=elsewhere")["matching"] != 0;
    let [survivor, killed] = if has_others(&first) { [first, second] } else { [second, first] };

    let control = open_control(&fleet);
    control.execute_batch("BEGIN IMMEDIATE").expect("locked");
    let page = eventually("the figures are old", || {
        Some(survivor.get("/api/v1/members")).filter(|page| page["outdated"] != 0)
    });
    assert!(list_field(&page, "isOld").contains(&json!(true)), "{page}");
    assert_eq!(page["deadLetters"], 6);
    drop(control);

    killed.process.send_signal(Signal::KILL);
    eventually("the survivor has counted all members", || {
        let page = survivor.get("/api/v1/members");
        assert_eq!(page["deadLetters"], 6, "{page}");
        (page["slotsHeld"] == 16 && page["outdated"] == 0).then_some(())
    });
}

#[test]
fn the_summaries_of_crashed_relays_do_not_forbid_a_removal() {
    let fleet = Tenants::new(6, CONTROL);
    let relays = start_pair(&fleet);
    // The members get different counts, so some of them need a detail of their own.
    for number in 0..6 {
        (0..=number).for_each(|_| fleet.append(&format!("t{number:02}"), "Refund"));
    }
    for relay in &relays {
        wait_for_page(relay, |page| page["deadLetters"] == 21);
    }
    let remove = ["init", "--remove", "--yes", "--force", "--source", "control.db"];
    fleet.home.postrider(&remove).expect(1).expect_stderr(&["relays are running"]);
    for relay in relays {
        relay.process.send_signal(Signal::KILL);
        relay.process.wait_for_exit();
    }
    let control = open_control(&fleet);
    control.execute("DELETE FROM postrider_relay", []).expect("expired");
    let sql = "SELECT count(*) FROM postrider_record WHERE kind LIKE 'summary%'";
    assert_ne!(control.query_row(sql, [], |row| row.get::<_, i64>(0)).expect("counted"), 0);
    fleet.home.postrider(&remove).expect(0);
}

#[test]
fn the_members_of_a_relay_that_shares_no_summary_are_unknown() {
    let fleet = Tenants::new(2, CONTROL);
    fleet.run("init").expect(0);
    // A relay that runs alone shares no summary, and its prolonged rows make it look alive.
    let first = Relay::start(&fleet.home);
    first.wait_for_sample("postrider_fleet_slots_held 16\n");
    first.process.send_signal(Signal::KILL);
    first.process.wait_for_exit();
    let sql = "UPDATE postrider_relay SET expires_ms = expires_ms + 3600000, ttl_ms = 7200000;
        UPDATE postrider_lease SET expires_ms = expires_ms + 3600000";
    open_control(&fleet).execute_batch(sql).expect("prolonged");

    let second = Relay::start(&fleet.home);
    let page = eventually("it names the other relay", || {
        let page = second.get("/api/v1/members");
        let is_unknown = list_field(&page, "fleetState") == ["unknown"; 2];
        (is_unknown && page["members"][0]["relay"].is_string()).then_some(page)
    });
    assert_eq!(page["summary"], "The figures of 2 members are old or missing.");
    assert!(page["counted"] == 0 && page["members"][0]["pending"].is_null(), "{page}");
    let status = read_status(&fleet.home, &second);
    let sums = status.lines().find(|line| line.contains("(all)")).expect("the sums");
    assert_eq!(sums.matches('0').count(), 1, "only the published events are known: {status}");
    eventually("the lasting gap needs attention", || {
        (second.get("/api/v1/members")["needsAttention"] == true).then_some(())
    });
}

#[test]
fn a_standby_relay_of_a_route_shows_the_outage_of_a_sink_until_it_ends() {
    let home = Home::new();
    let receiver = Receiver::start();
    receiver.refuse_bodies_with(Some("Placed"));
    receiver.set_answer(503, "");
    let relays = start_route(&home, &receiver, "");
    // The failures of a single key would not count as an outage.
    home.append(&["a", "b", "c", "d", "e", "f", "g", "h"].map(|key| (key, "Placed")));
    let read = |relay: &Relay| relay.get("/api/v1/overview");
    let standby = eventually("the standby relay names the failing one", || {
        let [first, second] = relays.each_ref().map(read);
        let names = |page: &Value, other: &Value| {
            let id = other["relay"].as_str().unwrap_or("none");
            page["findings"]
                .to_string()
                .contains(&format!("answers 503 (webhook.server) on relay {id}"))
                && page["sinks"][0]["state"] == "outage"
                && page["needsAttention"] == true
        };
        [names(&first, &second), names(&second, &first)].iter().position(|is_named| *is_named)
    });
    assert_eq!(relays[standby].call(VIEWER, "GET /readyz", "").0, 200);
    let [waiting, working] = [standby, 1 - standby].map(|at| read(&relays[at]));
    assert_eq!(waiting["sinks"][0]["otherRelay"], working["relay"], "{waiting}");
    assert_eq!(working["sinks"][0]["isElsewhere"], false, "{working}");

    receiver.refuse_bodies_with(None);
    for relay in &relays {
        eventually("all is well", || (read(relay)["needsAttention"] == false).then_some(()));
    }
}

#[test]
fn both_relays_of_a_route_show_a_sink_that_mostly_refuses_until_it_mostly_accepts() {
    let home = Home::new();
    let receiver = Receiver::start();
    receiver.refuse_bodies_with(Some("Refund"));
    // Skipped events raise no problem, so only the attempts can show that the sink refuses.
    let relays = start_route(&home, &receiver, "on_failure = 'skip'");
    for (event_type, count, state) in [("Refund", 1, "failing"), ("Paid", 3, "flowing")] {
        home.append(&vec![("a", event_type); count]);
        for relay in &relays {
            eventually(state, || read_status(&home, relay).contains(state).then_some(()));
        }
    }
}

#[test]
fn every_relay_marks_a_member_whose_sink_mostly_refuses_also_while_it_sleeps() {
    let fleet = Tenants::new(6, CONTROL);
    let relays = start_pair(&fleet);
    fleet.append("t03", "Refund");
    wait_for_page(&relays[0], |page| page["deadLetters"] == 1);
    fleet.run("dead-letters drop --all --member t03 --yes").expect(0);
    for relay in &relays {
        let page = wait_for_page(relay, |page| {
            page["deadLetters"] == 0 && list_field(page, "fleetState") == ["asleep"; 6]
        });
        assert_eq!(page["summary"], "Most attempts fail in 1 member.");
        assert_eq!(list_field(&page, "isFailing"), [true, false, false, false, false, false]);
        assert!(read_status(&fleet.home, relay).contains("asleep, most attempts fail"));
        for (name, style) in [("t03", "warn"), ("t00", "good")] {
            let (_, html) = relay.call(VIEWER, &format!("GET /members/{name}"), "");
            assert!(html.contains(&format!("banner verdict {style}")), "{html}");
            assert_eq!(html.contains("Most attempts fail"), name == "t03", "{html}");
        }
    }
    fleet.append("t03", "Paid");
    for relay in &relays {
        wait_for_page(relay, |page| page["withFailingSink"] == 0);
    }
}

#[test]
fn a_member_with_one_failing_sink_is_unready_on_every_relay_and_no_other_sink_is_blamed() {
    let fleet = Tenants::new(6, CONTROL);
    let sink = "[[sink]]\nkind = 'jsonl'\npath = '{member}.jsonl'\nfrom = 'oldest'\n[[sink]]";
    fleet.edit("[[sink]]", sink);
    fleet.receiver.set_answer(503, "");
    let relays = start_pair(&fleet);
    // The failures of a single key would not count as an outage.
    (0..8).for_each(|number| fleet.append("t00", &format!("Refund{number}")));
    let pages = eventually("both relays call the member unready while it runs", || {
        let pages = relays.each_ref().map(|relay| relay.get("/members/t00/api/v1/overview"));
        let is_running = pages.iter().any(|page| page["relay"].is_string());
        (is_running && pages.iter().all(|page| page["ready"] == false)).then_some(pages)
    });
    let other = pages.iter().find(|page| page["relay"].is_null()).expect("the other relay");
    assert_eq!([0, 1].map(|at| &other["sinks"][at]["state"]), ["elsewhere"; 2], "{other}");
    // Nothing is parked during an outage, so no remedy may send the operator to a dead letter.
    let findings = pages.each_ref().map(|page| page["findings"].to_string()).concat();
    assert!(findings.contains("webhook.server"), "{findings}");
    assert!(!findings.contains("dead-letters show"), "{findings}");
    assert_eq!(other["findings"][0]["subject"], "another relay", "{other}");

    let at = pages.iter().position(|page| page["relay"].is_null()).expect("the other relay");
    let read = |path: &str| relays[at].call(VIEWER, &format!("GET /members/t00{path}"), "").1;
    let id = other["sinks"][1]["otherRelay"].as_str().expect("the serving relay");
    let html = read("/sink?sink=webhook");
    assert!(html.contains(&format!("Another relay, {id}, delivers")), "{html}");
    for claim in ["0 of 0", "none is planned", "No delivery has failed", "No data yet"] {
        assert!(!html.contains(claim), "{claim}: {html}");
    }
    for path in ["", "/consumers"] {
        let html = eventually("the failing sink is called stalled", || {
            std::thread::sleep(Duration::from_millis(500));
            Some(read(path)).filter(|html| html.contains(">stalled<"))
        });
        assert_eq!(html.matches(">stalled<").count(), 1, "{html}");
    }
}
