//! Finding the primary through Sentinels.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use postrider_core::{ErrorKind, Outcome, Secret, Sink};
use postrider_servers::proxy::Proxy;
use postrider_servers::redis::{Failover, Group, Redis as Server, SENTINEL_MASTER};
use postrider_servers::wait;

use crate::{
    config, confirm, connect_admin, deliver, fail, ids, one, patient_config, publish,
    read_stored_ids, sink,
};

pub(crate) fn monitor(server: &Server) -> String {
    format!("sentinel monitor main 127.0.0.1 {} 1", server.address().port())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_mistake_with_sentinels_is_named() {
    let server = Server::start("user app on >p4ss ~* +@all").unwrap();
    let open = Server::start_sentinel(&monitor(&server)).unwrap();
    let locked = format!("{}\nrequirepass hunter2", monitor(&server));
    let locked = Server::start_sentinel(&locked).unwrap();
    let url = locked.url().replace("//", "//app:p4ss@") + "/2";
    let named = patient_config(url).sentinel_master("main");
    for (config, code, part) in [
        (config(open.url()), "redis.sentinel", "is a Sentinel"),
        (config(open.url() + "/2"), "redis.sentinel", "is a Sentinel"),
        (config(open.url()).sentinel_master("mian"), "redis.sentinel", "no primary named \"mian\""),
        (config(server.url()).sentinel_master("main"), "redis.sentinel", "is not a Sentinel"),
        (named.clone(), "net.login", "sentinel_password"),
    ] {
        let error = fail(&sink(&config), &one("a", 1)).await;
        assert!(error.chain().contains(part), "{part}: {}", error.chain());
        assert_eq!((error.kind(), error.code_id()), (ErrorKind::Transient, Some(code)));
    }
    confirm(&sink(&named.sentinel_password(Secret::new("hunter2"))), &one("a", 1)).await;
    assert!(server.ask("INFO keyspace").unwrap().contains("db2:keys=2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_primary_that_still_takes_writes_is_left() {
    let [old, new] = [(); 2].map(|()| Server::start("").unwrap());
    // The first Sentinel never hears of the failover.
    let first = Server::start_sentinel(&monitor(&old)).unwrap();
    let newer = format!("{}\nsentinel config-epoch main 1", monitor(&new));
    let mut second = Server::start_sentinel(&newer).unwrap();
    second.kill().unwrap();
    let mut config = patient_config(first.url()).sentinel_master("main");
    config.servers = vec![Secret::new(second.url())];
    let sink = sink(&config);
    confirm(&sink, &one("a", 0)).await;
    second.start_again().unwrap();
    let has_moved = async || {
        confirm(&sink, &one("a", 1)).await;
        new.ask("XLEN orders").unwrap() != "0"
    };
    wait::until("the old primary is left", has_moved).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_loses_and_repeats_nothing() {
    let mut group = Group::start_sentinels("").unwrap();
    let config = config(group.sentinels[0].url()).sentinel_master(SENTINEL_MASTER);
    let sink = sink(&config.min_replicas(1_u32));
    let events = Vec::from_iter((0..4).map(|n| one("a", n)));
    deliver(&sink, &events[..2]).await;
    group.fail_over(0, Failover::Crash).unwrap();
    assert_eq!(fail(&sink, &events[2]).await.code_id(), Some("redis.replicas"));
    group.rejoin(0).unwrap();
    deliver(&sink, &events[1..]).await;
    let admin = connect_admin(&group.servers[1].url()).await;
    assert_eq!(read_stored_ids(&admin).await, ids(&events));
}

/// The old primary goes on taking writes for seconds after its replica is promoted.
#[tokio::test(flavor = "multi_thread")]
async fn a_planned_failover_loses_nothing_with_the_defaults() {
    let mut group = Group::start_sentinels("").unwrap();
    let sink = sink(&config(group.sentinels[0].url()).sentinel_master(SENTINEL_MASTER));
    let promoted = group.servers[1].url();
    let mut events = vec![one("a", 0)];
    deliver(&sink, &events).await;
    let failover = tokio::task::spawn_blocking(move || {
        group.fail_over(0, Failover::Planned).unwrap();
        std::thread::sleep(Duration::from_secs(2));
        group
    });
    while !failover.is_finished() {
        events.push(one("a", 1));
        deliver(&sink, &events[events.len() - 1..]).await;
    }
    assert_eq!(read_stored_ids(&connect_admin(&promoted).await).await, ids(&events));
}

/// The balancer stays with the old primary for as long as that calls itself the primary. One sink
/// has seen the replica leave, and the other starts after that.
#[tokio::test(flavor = "multi_thread")]
async fn a_planned_failover_behind_a_balancer_loses_nothing() {
    let mut group = Group::start_sentinels("").unwrap();
    let balancer = Proxy::start(group.servers[0].address()).unwrap();
    let config = config(format!("redis://127.0.0.1:{}", balancer.port()));
    let sinks = [sink(&config), sink(&config)];
    let events = Vec::from_iter((0..3).map(|n| one("a", n)));
    deliver(&sinks[0], &events[..1]).await;
    tokio::task::block_in_place(|| group.fail_over(0, Failover::Planned)).unwrap();
    wait::until("Sentinel demotes the old primary", async || {
        tokio::join!(fail(&sinks[0], &events[1]), fail(&sinks[1], &events[2]));
        group.servers[0].ask("ROLE").is_ok_and(|role| role.starts_with("slave"))
    })
    .await;
    balancer.switch_upstream(group.servers[1].address());
    deliver(&sinks[0], &events[1..2]).await;
    deliver(&sinks[1], &events[2..]).await;
    assert_eq!(read_stored_ids(&connect_admin(&group.servers[1].url()).await).await, ids(&events));
}

pub(crate) async fn start_with_replica(settings: &str) -> (Server, Server) {
    let primary = Server::start(&format!("repl-diskless-sync-delay 0\n{settings}"));
    let primary = primary.expect("a server");
    let replica = Server::start(&format!("replicaof 127.0.0.1 {}", primary.address().port()));
    let is_online = async || primary.ask("INFO").is_ok_and(|it| it.contains("state=online"));
    wait::until("the replica is online", is_online).await;
    (primary, replica.expect("a server"))
}

/// At the end of a failover, the old primary has neither a replica nor a Sentinel for a moment.
#[tokio::test(flavor = "multi_thread")]
async fn a_lone_primary_is_trusted_only_if_no_sentinel_returns() {
    let (primary, mut replica) = start_with_replica("").await;
    replica.kill().unwrap();
    let shows = |text| primary.ask("INFO all").unwrap().contains(text);
    wait::until("the replica is gone", async || shows("connected_slaves:0")).await;
    confirm(&sink(&patient_config(primary.url())), &one("a", 0)).await;

    let mut sentinel = TcpStream::connect(primary.address()).unwrap();
    primary.ask("CONFIG RESETSTAT").unwrap();
    let come_back = async {
        wait::until("the sink has looked for Sentinels", async || shows("cmdstat_pubsub")).await;
        sentinel.write_all(b"SUBSCRIBE __sentinel__:hello\r\n").unwrap();
    };
    let sink = sink(&patient_config(primary.url()));
    let event = one("a", 1);
    let (error, ()) = tokio::join!(fail(&sink, &event), come_back);
    assert_eq!(error.code_id(), Some("redis.replicas"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_is_gone_holds_events_up_only_for_a_while() {
    let (primary, mut replica) = start_with_replica("").await;
    let sink = sink(&config(primary.url()).failover_timeout(Duration::from_secs(10)));
    confirm(&sink, &one("a", 0)).await;
    replica.kill().unwrap();
    let event = one("a", 1);
    for _ in 0..3 {
        assert_eq!(fail(&sink, &event).await.code_id(), Some("redis.replicas"));
    }
    deliver(&sink, &[event]).await;
    assert_eq!(primary.ask("XLEN orders").unwrap(), "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_says_when_a_failover_or_a_crash_can_lose_events() {
    let rights = "~orders ~postrider:seen:* -@all +evalsha +script|load +set +xadd +role";
    let users = format!(
        "user hasty on >p4ss {rights}\nuser waits on >p4ss {rights} +wait\n\
         user blind on >p4ss {rights} +wait -role"
    );
    let (primary, _replica) = start_with_replica(&users).await;
    let login = |user| patient_config(primary.url()).user(user).password(Secret::new("p4ss"));
    for (config, expected) in [
        (login("hasty"), Some("redis.promotion")),
        (login("waits").wait_for_replicas(false), Some("redis.failover")),
        (login("blind"), Some("redis.failover")),
        (login("waits"), Some("redis.min-replicas")),
        (login("waits").min_replicas(1_u32), Some("redis.unchecked")),
    ] {
        let sink = sink(&config);
        let notices = sink.examine().await.unwrap();
        assert_eq!(notices.first().and_then(|notice| notice.code_id()), expected);
        let lacks_info = notices.iter().any(|notice| notice.contains("+pubsub|channels"));
        assert_eq!(lacks_info, expected == Some("redis.min-replicas"), "{notices:?}");
        let is_sent = matches!(publish(&sink, &[one("a", 0)]).await[..], [Outcome::Confirmed]);
        assert_eq!(is_sent, expected != Some("redis.promotion"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_hangs_holds_events_up_for_a_while_and_repeats_them_once() {
    let (primary, replica) = start_with_replica("").await;
    let sink = sink(
        &config(primary.url()).seen_for(Duration::ZERO).failover_timeout(Duration::from_secs(10)),
    );
    confirm(&sink, &one("a", 0)).await;
    // A replica applies and acknowledges nothing while its clients are paused.
    replica.ask("CLIENT PAUSE 600000 ALL").unwrap();
    deliver(&sink, &[one("a", 1)]).await;
    confirm(&sink, &one("a", 2)).await;
    assert_eq!(primary.ask("XLEN orders").unwrap(), "4");
}
