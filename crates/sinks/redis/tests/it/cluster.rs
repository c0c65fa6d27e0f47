//! Redis Cluster, and the managed services that hide one.
//!
//! Invariant: wherever a slot goes, its stream has each event once, and in its key's order.

use std::time::Duration;

use postrider_core::{ErrorKind, Outcome, Record, Secret, Sink};
use postrider_servers::hostile::{Attack, Peer, Protocol};
use postrider_servers::redis::{Failover, Group, Redis as Server, Tls, ask_until};
use postrider_servers::wait::{self, DEADLINE, Wait};

use crate::failures::{WAITS, are_all_confirmed, expect_first_failed, to_stream};
use crate::proxy::start_proxy;
use crate::{
    STREAM, config, confirm, connect_admin, deliver, fail, ids, one, patient_config, publish,
    read_stored_ids, sink,
};

/// The rights that the sink's page lists.
const USER: &str = "user app on >p4ss ~* -@all +evalsha +script|load +set +xadd +role +wait \
                    +asking +cluster|nodes";

fn log_in(url: &str) -> String {
    url.replace("//", "//app:p4ss@")
}

fn are_all_duplicates(outcomes: &[Outcome]) -> bool {
    outcomes.iter().all(|one| matches!(one, Outcome::Duplicate))
}

fn spread_events() -> Vec<Record> {
    let streams = [STREAM, "b", "c", "d", "{ev}:a", "a}b", "{}a", "a{b"];
    let mixed = streams.map(|stream| to_stream("mixed", stream));
    let own = (0..24).map(|n| to_stream(&format!("k{}", n % 16), streams[n % 8]));
    mixed.into_iter().chain(own).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_behind_a_proxy_that_looks_like_one_server_takes_the_default_settings() {
    let server = Server::start_node(&format!("{USER} -cluster"), Tls::Off).unwrap();
    let error = sink(&config(server.url())).check().await.expect_err("no slots");
    assert_eq!(error.code_id(), Some("redis.cluster"), "{}", error.chain());
    server.ask("CLUSTER ADDSLOTSRANGE 0 16383").unwrap();
    ask_until(server.address(), "CLUSTER INFO", |info| info.contains("state:ok")).unwrap();
    let proxy = start_proxy(&server);
    proxy.plan().is_managed = true;
    let config = patient_config(log_in(&proxy.url()));
    let events = spread_events();
    sink(&config).check().await.unwrap();
    sink(&config.clone().stream("{{ev}}:{topic}")).check().await.unwrap();
    assert!(are_all_confirmed(&publish(&sink(&config), &events).await));
    assert!(are_all_duplicates(&publish(&sink(&config), &events).await));
    assert_eq!(server.ask("XLEN a}b").unwrap(), "4");

    // Without seen keys, the first refusal shows the slots.
    let forgetful = sink(&config.seen_for(Duration::ZERO));
    assert_eq!(expect_first_failed(&publish(&forgetful, &events[..8]).await).kind(), WAITS);
    assert!(are_all_confirmed(&publish(&forgetful, &events).await));
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_are_no_cluster_get_no_event() {
    let [first, second] = [(); 2].map(|()| Server::start("").unwrap());
    let mut config = config(first.url());
    config.servers = vec![Secret::new(second.url())];
    let error = fail(&sink(&config), &one("a", 1)).await;
    assert!(error.chain().contains("not part of a cluster"), "{}", error.chain());
    assert_eq!(error.kind(), ErrorKind::Transient);
}

/// Starts a node which believes that the one at `host` and `port` has all slots.
fn start_redirecting(host: &str, port: u16, tls: Tls) -> Server {
    let settings = "bind 127.0.0.1 127.0.0.2\ncluster-preferred-endpoint-type hostname\n\
                    cluster-node-timeout 600000";
    let mut server = Server::start_node(settings, tls).expect("a node");
    server.kill().expect("killed");
    let port = if port == 0 { server.address().port() } else { port };
    let [own, other] = ["a", "b"].map(|digit| digit.repeat(40));
    // With `noaddr` it never calls the other node.
    let nodes = format!(
        "{other} :{port}@0,{host} master,noaddr - 0 0 1 connected 0-16383\n\
         {own} :0@0 myself,master - 0 0 2 connected\nvars currentEpoch 2 lastVoteEpoch 0\n"
    );
    std::fs::write(server.authority().with_file_name("nodes.conf"), nodes).expect("written");
    server.start_again().expect("started");
    server
}

/// Returns the first error after a node's start, during which it answers `CLUSTERDOWN`.
async fn fail_when_up(sink: &postrider_sink_redis::Redis) -> String {
    let wait = Wait::new("the node is up", DEADLINE);
    loop {
        let error = fail(sink, &one("a", 1)).await;
        assert_eq!(error.kind(), WAITS, "{}", error.chain());
        if !error.chain().contains("CLUSTERDOWN") {
            return error.chain();
        }
        wait.pause_async().await.expect("in time");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn announced_nodes_meet_the_rules_for_plain_text_certificates_and_replies() {
    let script = Protocol::Resp.scripts(Attack::EndlessFrame).remove(0);
    let peer = Peer::start_with_script(script).unwrap();
    let stranger = Server::start_with("", Tls::On).unwrap();
    // Port 0 is the node itself, so a connection that is accepted ends in a loop. `127.1` leads to
    // loopback but does not count as such. The certificate has only the name in `url`.
    let cases = [
        ("127.1", 0, Tls::Off, false, "allow_plain"),
        ("127.1", 0, Tls::Off, true, "still redirecting"),
        ("127.0.0.2", 0, Tls::On, false, "still redirecting"),
        ("127.0.0.1", stranger.address().port(), Tls::On, false, "invalid peer certificate"),
        ("127.0.0.1", peer.port(), Tls::Off, false, "a reply of more than 1 MiB"),
    ];
    let servers = cases.map(|(host, port, tls, ..)| start_redirecting(host, port, tls));
    for (server, (_, _, tls, allow_plain, part)) in servers.iter().zip(cases) {
        let mut config = patient_config(server.url());
        config.tls.allow_plain = allow_plain;
        config.tls.ca_file = (tls == Tls::On).then(|| server.authority());
        let text = fail_when_up(&sink(&config)).await;
        assert!(text.contains(part), "{part}: {text}");
    }
}

async fn expect_stream(group: &Group, events: &[Record]) {
    let owner = group.find_owner(STREAM).expect("an owner");
    let admin = connect_admin(&group.servers[owner].url()).await;
    assert_eq!(read_stored_ids(&admin).await, ids(events));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_leads_to_every_shard_and_a_failure_holds_back_its_key_in_all() {
    let settings = format!("{USER}\ncluster-preferred-endpoint-type unknown-endpoint");
    let group = Group::start_cluster(&settings).unwrap();
    let owner = |key| &group.servers[group.find_owner(key).unwrap()];
    let sink = sink(&patient_config(log_in(&group.servers[1].url())).min_replicas(1_u32));
    sink.check().await.unwrap();
    let events = spread_events();
    assert!(are_all_confirmed(&publish(&sink, &events).await));
    assert!(are_all_duplicates(&publish(&sink, &events).await));

    owner("wrong").ask("SET wrong text").unwrap();
    let outcomes = publish(&sink, &["b", "wrong", "d"].map(|to| to_stream("a", to))).await;
    assert_eq!(expect_first_failed(&outcomes[1..]).code_id(), Some("redis.key-type"));
    assert_eq!(["b", "d"].map(|to| owner(to).ask(&format!("XLEN {to}")).unwrap()), ["5", "4"]);
    owner("d").ask("ACL SETUSER app -evalsha").unwrap();
    assert_eq!(sink.check().await.expect_err("one shard").code_id(), Some("sink.rights"));
}

#[tokio::test(flavor = "multi_thread")]
async fn order_and_duplicates_hold_at_every_stage_of_a_migration() {
    let group = Group::start_cluster(USER).unwrap();
    let config = patient_config(log_in(&group.servers[0].url())).min_replicas(1_u32);
    let forgetful = sink(&config.clone().seen_for(Duration::ZERO));
    let sink = sink(&config);
    let events = Vec::from_iter((0..5).map(|n| one("a", n)));
    assert!(are_all_confirmed(&publish(&sink, &events[..2]).await));
    let source = &group.servers[group.find_owner(STREAM).unwrap()];
    let migration = group.begin_migration(STREAM).unwrap();
    loop {
        let outcomes = publish(&sink, &events).await;
        let error = expect_first_failed(&outcomes);
        assert!(error.kind() == WAITS && error.chain().contains("TRYAGAIN"), "{error:?}");
        if !migration.move_keys(1).unwrap() {
            break;
        }
    }
    // Now ASK leads to NOSCRIPT, and WAIT is allowed only where the script runs.
    source.ask("ACL SETUSER app -wait").unwrap();
    for server in &group.servers {
        server.ask("SCRIPT FLUSH").unwrap();
    }
    assert!(are_all_duplicates(&publish(&sink, &events[..2]).await));
    confirm(&forgetful, &events[2]).await;
    migration.finish().unwrap();
    assert!(are_all_duplicates(&publish(&sink, &events[..2]).await));
    assert!(are_all_confirmed(&publish(&sink, &events[3..]).await));
    expect_stream(&group, &events).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_crash_of_the_only_configured_node_is_survived() {
    let mut group = Group::start_cluster(USER).unwrap();
    let primary = group.find_owner(STREAM).unwrap();
    let config = config(log_in(&group.servers[primary].url())).min_replicas(1_u32);
    let sink = sink(&config);
    let events = Vec::from_iter((0..4).map(|n| one("a", n)));
    deliver(&sink, &events[..2]).await;
    group.servers[primary].kill().unwrap();
    assert_eq!(fail(&sink, &events[2]).await.kind(), WAITS);
    group.fail_over(primary, Failover::Crash).unwrap();
    // The new primary has no replica yet, so not even a duplicate is confirmed.
    let lacks_replica = async || fail(&sink, &events[1]).await.code_id() == Some("redis.replicas");
    wait::until("the new primary is found", lacks_replica).await;
    group.rejoin(primary).unwrap();
    deliver(&sink, &events).await;
    expect_stream(&group, &events).await;
}
