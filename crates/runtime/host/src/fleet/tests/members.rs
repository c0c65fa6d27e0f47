//! Members and routes that come, change, fail, take turns and move between relays.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::fixture::{APPEND, FLEET, Fixture, Home, SQLITE};
use crate::control::{Operator, Scope};
use crate::fleet::FleetHandle;
use crate::fleet::MemberState::{Asleep, Awake, Elsewhere, Failing};

#[tokio::test(flavor = "multi_thread")]
async fn members_come_fail_change_and_go_without_touching_another() {
    let home = Home::new(&format!("{SQLITE}{FLEET}sleep_after = 'off'"), &["steady"]);
    let mut fixture = Fixture::start(home);
    fixture.wait_for_relay("steady").await;
    fixture.home.write("x.db", &"no database".repeat(100));
    fixture.home.write("members/x.toml", "");
    fixture.wait_for_state("x", Failing).await;
    let since = fixture.member("x").since;
    fixture.run_until(|fixture| fixture.member("x").wakes > 3).await;
    let worst = fixture.handle.list_members().remove(0);
    assert_eq!((worst.since, worst.problem.unwrap().code_id()), (since, Some("sqlite.damaged")));
    assert!(fixture.handle.is_ready());

    let good = fixture.home.path("good.db");
    fixture.home.write("members/x.toml", &format!("[source]\nurl = {good:?}"));
    fixture.wait_for_relay("x").await;
    fixture.home.execute("good", APPEND);
    fixture.wait_for_lines("x", 1).await;
    fixture.run_until(|fixture| fixture.member("x").problem.is_none()).await;
    std::fs::remove_file(fixture.home.path("members/x.toml")).unwrap();
    fixture.run_until(|fixture| fixture.handle.view_member("x").is_none()).await;

    std::fs::rename(fixture.home.path("members"), fixture.home.path("away")).unwrap();
    fixture.run_until(|fixture| !fixture.handle.list_reasons().is_empty()).await;
    fixture.home.execute("steady", APPEND);
    fixture.wait_for_lines("steady", 1).await;
    assert_eq!(fixture.member("steady").wakes, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_take_turns_and_a_new_sink_reaches_those_that_sleep() {
    let config = format!("{SQLITE}{FLEET}max_connections = 5\nturn = '100ms'\n");
    let mut fixture = Fixture::start(Home::new(&config, &["a", "b"]));
    for name in ["a", "b"] {
        fixture.wait_for_state(name, Asleep).await;
        fixture.home.execute(name, &APPEND.repeat(3));
    }
    fixture.wait_for_lines("b", 3).await;
    let sink = "[[sink]]\nname = 'new'\nkind = 'jsonl'\npath = 'new-{member}.jsonl'";
    fixture.home.write("postrider.toml", &(config + sink));
    fixture.handle.request_reload();
    let has_all = |fixture: &Fixture| {
        assert!(fixture.handle.list_members().iter().filter(|one| one.state == Awake).count() <= 1);
        ["a", "b", "new-a", "new-b"].map(|name| fixture.home.count_lines(name)) == [3; 4]
    };
    fixture.run_until(has_all).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_members_history_names_the_fleet_as_the_reason_for_a_reload() {
    let config = format!("{SQLITE}{FLEET}sleep_after = 'off'");
    let mut fixture = Fixture::start(Home::new(&config, &["a"]));
    fixture.wait_for_relay("a").await;
    fixture.home.write("postrider.toml", &config.replace("[[sink]]", "[[sink]]\nmax_attempts = 3"));
    fixture.handle.request_reload();
    let find_entry = |fixture: &Fixture| {
        let sql = "SELECT entry FROM postrider_history WHERE entry LIKE '%reloaded%'";
        fixture.home.execute("a", "").query_row(sql, [], |row| row.get::<_, String>(0)).ok()
    };
    fixture.run_until(|fixture| find_entry(fixture).is_some()).await;
    let entry = find_entry(&fixture).unwrap();
    assert!(entry.contains("reload of the fleet"), "{entry}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_touches_only_the_routes_that_changed() {
    let route = |name: &str, database: &str| {
        format!(
            "[[route]]\nname = '{name}'\n[route.source]\nkind = 'sqlite'\nurl = '{database}.db'\n\
             [[route.sink]]\nkind = 'jsonl'\npath = '{name}.jsonl'\n"
        )
    };
    let before = [route("a", "a"), route("b", "b"), route("c", "c")];
    let mut fixture = Fixture::start(Home::new(&before.concat(), &[]));
    for name in ["a", "b", "c"] {
        fixture.wait_for_relay(name).await;
    }
    let after = [route("d", "d"), route("b", "moved"), route("a", "a")];
    fixture.home.write("postrider.toml", &after.concat());
    fixture.handle.request_reload();
    fixture.run_until(|all| all.member("b").wakes == 2 && all.member("c").name.is_empty()).await;
    for (name, database) in [("a", "a"), ("b", "moved"), ("d", "d")] {
        fixture.wait_for_relay(name).await;
        fixture.home.execute(database, APPEND);
        fixture.wait_for_lines(name, 1).await;
    }
    assert_eq!(fixture.member("a").wakes, 1);
}

async fn wait_until(what: &str, is_done: impl Fn() -> bool) {
    let wait = async {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.expect(what);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_member_moves_to_the_next_relay_and_shows_its_backlog_while_it_sleeps() {
    let control = "slots = 1\n[fleet.control]\nurl = 'control.db'";
    let home = Home::new(&format!("{SQLITE}{FLEET}{control}"), &["a"]);
    let mut tasks = JoinSet::new();
    let mut relays = [home.load(), home.load()].map(|fleet| {
        let relay = (fleet.handle(), CancellationToken::new());
        tasks.spawn(fleet.run(relay.1.clone()));
        relay
    });
    let find_state = |handle: &FleetHandle| Some(handle.view_member("a")?.local.state);
    wait_until("one relay has it", || {
        let states = relays.each_ref().map(|(handle, _)| find_state(handle));
        states.contains(&Some(Asleep)) && states.contains(&Some(Elsewhere))
    })
    .await;
    relays.sort_by_key(|(handle, _)| find_state(handle));
    let [(_, stop_first), (next, stop_next)] = relays;
    let visit = next.visit("a").await.unwrap();
    let opened = visit.route.started.borrow().clone().unwrap().opened;
    let config = visit.route.config.borrow().clone();
    let operator = Operator::from_local_user(&opened, &config, None);
    operator.pause(&Scope::default()).await.unwrap();
    home.execute("a", APPEND);
    stop_first.cancel();
    tasks.join_next().await.unwrap().unwrap().unwrap();
    let read =
        || next.list_members().pop().map(|it| (it.state, it.counts.pauses, it.counts.pending));
    wait_until("it sleeps with its figures", || read() == Some((Asleep, 1, 1))).await;

    operator.resume(&Scope::default()).await.unwrap();
    wait_until("it delivers", || home.count_lines("a") == 1).await;
    stop_next.cancel();
    tasks.join_next().await.unwrap().unwrap().unwrap();
    assert!(!next.is_ready());
    let leases = opened.store.leases.leases(&config.group).await.unwrap();
    assert!(leases.iter().all(|lease| lease.remaining.is_zero()));
    assert_eq!(opened.store.checkpoints.progress().await.unwrap()[0].pending, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewritten_secret_moves_a_member_but_not_to_the_outbox_of_another() {
    let source = SQLITE.replace("{member}.db", "file:{member}.url");
    let home = Home::new(&format!("{source}{FLEET}"), &["a", "b"]);
    home.write("a.url", "a.db");
    home.write("b.url", "b.db");
    let mut fixture = Fixture::start(home);
    fixture.wait_for_state("a", Asleep).await;
    fixture.wait_for_state("b", Asleep).await;
    fixture.home.write("a.url", "b.db");
    fixture.home.execute("b", APPEND);
    fixture.handle.wake("a");
    let find_code = |all: &Fixture| all.member("a").problem.and_then(|problem| problem.code_id());
    fixture.run_until(|all| find_code(all) == Some("fleet.owner")).await;
    fixture.wait_for_lines("b", 1).await;
    assert_eq!(fixture.home.count_lines("a"), 0);

    fixture.home.write("a.url", "c.db");
    fixture.wait_for_relay("a").await;
    fixture.home.execute("c", APPEND);
    fixture.wait_for_lines("a", 1).await;
}
