//! A fleet with a real Prometheus, and on a PostgreSQL server of its own.

use std::net::TcpListener;

use postrider_servers::postgres::{Options, Version};

use super::fixture::{CONTROL, Relay, Tenants};
use crate::harness::{Home, eventually};
use crate::prometheus::Monitor;

#[test]
#[ignore = "slow, needs: prometheus"]
fn sleeping_members_raise_no_alert_and_each_fault_raises_its_own() {
    let fleet = Tenants::new(2, &format!("metric_members = 1\n{CONTROL}"));
    let relay = fleet.start();
    let monitor = Monitor::start(relay.address);
    fleet.append("t00", "Placed");
    fleet.wait_for_deliveries(1);
    monitor.wait_for("min_over_time(postrider_fleet_members{state='asleep'}[3s]) == 2");
    monitor.wait_for_quiet();

    ["y", "z"].into_iter().for_each(|name| fleet.add_damaged(name));
    monitor.wait_for_alert("PostriderMemberFailing");
    monitor.wait_for("ALERTS{member='y'} and on (alertname) ALERTS{member=''}");
    assert!(monitor.query("ALERTS{alertname!='PostriderMemberFailing'}").is_empty());
    std::fs::rename(fleet.home.path("members"), fleet.home.path("moved")).expect("moved");
    monitor.wait_for_alert("PostriderFleetProblem");
    assert_eq!(relay.call("", "GET /readyz", "").0, 200);
}

#[test]
#[ignore = "slow, needs: prometheus"]
fn a_paused_member_does_not_hide_the_lag_of_another() {
    let fleet = Tenants::new(2, "");
    let silent = TcpListener::bind("127.0.0.1:0").expect("bound");
    let address = silent.local_addr().expect("bound").to_string();
    let config = fleet.home.read_lines("postrider.toml");
    let config = config.replace(&fleet.receiver.address.to_string(), &address);
    fleet.home.write("postrider.toml", config.replace("sleep_after = '2s'", "sleep_after = 'off'"));
    let relay = fleet.start();
    let monitor = Monitor::start(relay.address);
    fleet.run("pause --sink webhook --member t00").expect(0);
    monitor.wait_for("postrider_paused == 1");
    fleet.append("t00", "Placed");
    monitor.wait_for("min_over_time(postrider_lag_seconds[3s]) > 3");
    assert!(monitor.query("ALERTS{alertname='PostriderLagHigh'}").is_empty());

    fleet.run("pause --sink webhook --key other --member t01").expect(0);
    monitor.wait_for("postrider_pauses == 2");
    fleet.append("t01", "Placed");
    monitor.wait_for_alert("PostriderLagHigh");
}

#[test]
#[ignore = "slow, needs: prometheus"]
fn a_member_without_a_turn_raises_an_alert() {
    let fleet = Tenants::new(4, "max_connections = 8\nturn = '1h'");
    let config = fleet.home.read_lines("postrider.toml");
    fleet.home.write("postrider.toml", config + "max_rate = 1");
    let relay = fleet.start();
    Monitor::start(relay.address).repeat_until_alert("PostriderMembersWaiting", || {
        (0..24).for_each(|number| fleet.append(&format!("t{:02}", number % 4), "Placed"));
    });
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn commands_and_pages_keep_within_the_connections_of_a_server() {
    let server = Options::new(Version::V18).launch().expect("a server");
    let run = |sql: &str| server.psql("postgres", sql).expect(sql);
    run("CREATE ROLE relay LOGIN CONNECTION LIMIT 8");
    for name in (0..=10).map(|number| format!("t{number}")) {
        run(&format!("CREATE DATABASE {name} OWNER relay"));
    }
    let home = Home::new();
    let config = format!(
        "[fleet]\nquery = \"SELECT 't' || n AS name FROM generate_series(1, 10) AS n\"\n\
         max_server_connections = 8\nsleep_after = '2s'\n[fleet.control]\nurl = '{}'\n\
         [source]\nkind = 'postgres-feed'\nurl = '{}'\n[admin]\nlisten = '127.0.0.1:0'\n\
         [[sink]]\nkind = 'jsonl'\npath = '{{member}}.jsonl'\n",
        server.url("postgres", "t0"),
        server.url("relay", "{member}"),
    );
    home.write("postrider.toml", config);
    let done = home.postrider(&["init", "--parallel", "100", "--json"]).expect(0).json();
    assert_eq!(done["ready"], 10);
    let status = home.postrider(&["status", "--parallel", "100"]).expect(0).out;
    assert!(status.contains("10 in all, 10 idle"), "{status}");

    let relay = Relay::start(&home);
    relay.wait_for_state("asleep", 10);
    for number in 1..=10 {
        let overview = relay.get(&format!("/members/t{number}/api/v1/overview"));
        assert_eq!(overview["needsAttention"], false, "{overview}");
    }
    let open = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'relay' AND datname ~ '^t'";
    eventually("no page keeps a connection", || (run(open) == "0").then_some(()));
    home.postrider(&["status", "--check"]).expect(0);
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_problem_of_a_members_database_shows_until_it_is_cured_also_in_its_sleep() {
    let server = Options::new(Version::V15).launch().expect("a server");
    for name in ["open", "sound"] {
        server.psql("postgres", &format!("CREATE DATABASE {name}")).expect("created");
    }
    let home = Home::new();
    home.write(
        "postrider.toml",
        format!(
            "[fleet]\nfolder = 'members'\nsleep_after = '35s'\n[source]\nkind = 'postgres-feed'\n\
             url = '{}'\n[admin]\nlisten = '127.0.0.1:0'\n\
             [[sink]]\nkind = 'jsonl'\npath = '{{member}}.jsonl'\n",
            server.url("postgres", "{member}"),
        ),
    );
    std::fs::create_dir(home.path("members")).expect("created");
    ["members/open.toml", "members/sound.toml"].into_iter().for_each(|file| home.write(file, ""));
    home.postrider(&["init"]).expect(0);
    let functions = "EXECUTE ON ALL FUNCTIONS IN SCHEMA postrider";
    server.psql("open", &format!("GRANT {functions} TO PUBLIC")).expect("granted");
    for name in ["open", "sound"] {
        server.psql(name, "SELECT postrider.append('k', 't', 'T', '1'::json)").expect("appended");
    }
    let relay = Relay::start(&home);
    let url = format!("http://{}", relay.address);
    let expect_checks = |code| {
        home.postrider(&["status", "--check"]).expect(code);
        home.postrider(&["status", "--check", "--url", &url]).expect(code);
    };
    relay.wait_for_state("failing", 1);
    expect_checks(1);
    relay.wait_for_state("asleep", 1);
    let held = "SELECT count(*) FROM pg_stat_activity WHERE datname = 'open'";
    eventually("both sleep", || (server.psql("postgres", held).ok()? == "0").then_some(()));
    relay.wait_for_sample("postrider_fleet_members{state=\"failing\"} 1");

    let wakes = relay.wait_for_sample("postrider_fleet_wakes_total");
    let wakes = wakes.lines().find(|line| line.starts_with("postrider_fleet_wakes_total"));
    server.psql("open", &format!("REVOKE {functions} FROM PUBLIC")).expect("revoked");
    relay.wait_for_state("asleep", 2);
    expect_checks(0);
    relay.wait_for_sample(&format!("{}\n", wakes.expect("a sample")));
}
