//! Servers that would lose confirmed events.
//!
//! Invariant: such a server gets no event until it is corrected, or its risk is accepted.

use postrider_core::{ErrorKind, Outcome, Secret, Sink};
use postrider_servers::proxy::Proxy;
use postrider_servers::redis::{Group, Redis as Server};
use postrider_servers::wait;
use postrider_sink_redis::{Redis, RedisConfig};

use crate::failures::{expect_first_failed, to_stream};
use crate::sentinel::{monitor, start_with_replica};
use crate::{confirm, deliver, fail, one, patient_config, publish, sink, start_server};

/// The rights that the sink's page lists.
const USER: &str = "user app on >p4ss resetchannels ~* -@all +evalsha +script|load +set +xadd \
                    +role +wait +info +pubsub|channels";

fn log_in(server: &Server) -> RedisConfig {
    patient_config(server.url()).user("app").password(Secret::new("p4ss"))
}

fn accept(mut config: RedisConfig, code: &str) -> RedisConfig {
    config.accept.push(code.to_owned());
    config
}

fn count(server: &Server) -> String {
    server.ask("XLEN orders").expect("an answer")
}

async fn expect_refusal(sink: &Redis, code: &str) {
    let outcomes = publish(sink, &[one("a", 1), one("a", 2)]).await;
    let error = expect_first_failed(&outcomes);
    assert_eq!((error.kind(), error.code_id()), (ErrorKind::Transient, Some(code)), "{error}");
    assert!(error.is_unsafe_destination() && error.chain().contains("accept = "), "{error}");
}

async fn await_refusal(sink: &Redis, code: &str) {
    let is_refused = async || {
        let outcomes = publish(sink, &[one("a", 1)]).await;
        matches!(&outcomes[0], Outcome::Failed(error) if error.code_id() == Some(code))
    };
    wait::until("the server is refused", is_refused).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsafe_server_gets_events_once_it_is_corrected_and_keeps_them_in_a_crash() {
    for (settings, code, correction) in [
        ("appendonly no", "redis.persistence", "appendonly yes"),
        ("appendfsync everysec", "redis.fsync", "appendfsync always"),
        ("no-appendfsync-on-rewrite yes", "redis.rewrite", "no-appendfsync-on-rewrite no"),
        ("maxmemory 1gb\nmaxmemory-policy allkeys-lfu", "redis.eviction", "maxmemory 0"),
    ] {
        let mut server = start_server(settings).await;
        let config = patient_config(server.url());
        let careful = sink(&config);
        expect_refusal(&careful, code).await;
        assert_eq!(careful.check().await.expect_err(code).code_id(), Some(code));
        assert_eq!(careful.examine().await.unwrap()[0].code_id(), Some(code));
        expect_refusal(&sink(&accept(config.clone(), "redis.promotion")), code).await;
        assert_eq!(server.ask("DBSIZE").unwrap(), "0");
        let bold = sink(&accept(config, code));
        bold.check().await.expect("accepted");
        confirm(&bold, &one("b", 1)).await;

        server.ask(&format!("CONFIG SET {correction}")).unwrap();
        server.ask("CONFIG REWRITE").unwrap();
        deliver(&careful, &[one("a", 1)]).await;
        server.kill().unwrap();
        server.start_again().unwrap();
        assert_eq!(count(&server), "2", "{code}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_keeps_its_streams_is_not_refused() {
    for settings in ["maxmemory-policy allkeys-lru", "maxmemory 1gb\nmaxmemory-policy volatile-lru"]
    {
        let server = start_server(settings).await;
        let sink = sink(&patient_config(server.url()));
        sink.check().await.expect(settings);
        confirm(&sink, &one("a", 1)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_what_the_login_may_see_is_refused() {
    let server = start_server(&format!("{USER}\nappendonly no\nappendfsync everysec")).await;
    expect_refusal(&sink(&log_in(&server)), "redis.persistence").await;
    server.ask("ACL SETUSER app -info").unwrap();
    confirm(&sink(&log_in(&server)), &one("a", 1)).await;

    let server = start_server(&format!("{USER}\nappendfsync no\nrename-command CONFIG \"\"")).await;
    for config in [log_in(&server), patient_config(server.url())] {
        let sink = sink(&config);
        assert_eq!(sink.examine().await.unwrap()[0].code_id(), Some("redis.unchecked"));
        confirm(&sink, &one("a", 1)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_new_connection_is_inspected_before_its_first_event() {
    let [mut old, new] = [start_server("").await, start_server("appendonly no").await];
    let balancer = Proxy::start(old.address()).unwrap();
    let sink = sink(&patient_config(format!("redis://127.0.0.1:{}", balancer.port())));
    confirm(&sink, &one("a", 0)).await;
    balancer.switch_upstream(new.address());
    old.kill().unwrap();
    await_refusal(&sink, "redis.persistence").await;
    assert_eq!(count(&new), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_on_an_open_connection_is_noticed() {
    let server = start_server("").await;
    let sink = sink(&patient_config(server.url()));
    confirm(&sink, &one("a", 0)).await;
    server.ask("CONFIG SET appendonly no").unwrap();
    await_refusal(&sink, "redis.persistence").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_that_a_sentinel_promotes_is_inspected() {
    let [old, new] = [start_server("").await, start_server("appendonly no").await];
    let sentinel = Server::start_sentinel(&monitor(&old)).unwrap();
    let sink = sink(&patient_config(sentinel.url()).sentinel_master("main"));
    confirm(&sink, &one("a", 0)).await;
    sentinel.ask("SENTINEL REMOVE main").unwrap();
    sentinel.ask(&monitor(&new)).unwrap();
    await_refusal(&sink, "redis.persistence").await;
    assert_eq!(count(&new), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_replaces_the_sync_only_while_the_sink_waits_for_it() {
    let (primary, mut replica) = start_with_replica("appendfsync everysec").await;
    let config = patient_config(primary.url());
    expect_refusal(&sink(&config.clone().wait_for_replicas(false)), "redis.fsync").await;
    let sink = sink(&config.failover_timeout(std::time::Duration::from_secs(1)));
    confirm(&sink, &one("a", 0)).await;
    replica.kill().unwrap();
    wait::until("the sink gives the replica up", async || {
        fail(&sink, &one("a", 1)).await.code_id() == Some("redis.fsync")
    })
    .await;
    replica.start_again().unwrap();
    deliver(&sink, &[one("a", 2)]).await;
}

/// The second half shows why: the primary restarts without its data, and the replica copies that.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_does_not_replace_the_append_only_file() {
    let (mut primary, replica) = start_with_replica("appendonly no").await;
    expect_refusal(&sink(&patient_config(primary.url())), "redis.persistence").await;
    confirm(&sink(&accept(patient_config(primary.url()), "redis.persistence")), &one("a", 1)).await;
    assert_eq!(count(&replica), "1");
    primary.kill().unwrap();
    primary.start_again().unwrap();
    let has_lost = async || replica.ask("XLEN orders").is_ok_and(|length| length == "0");
    wait::until("the replica loses the event too", has_lost).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_that_may_not_wait_for_the_replicas_sends_once_it_may() {
    let (primary, replica) = start_with_replica(&format!("{USER} -wait")).await;
    let careful = sink(&log_in(&primary));
    expect_refusal(&careful, "redis.promotion").await;
    assert_eq!(count(&primary), "0");
    primary.ask("ACL SETUSER app +wait").unwrap();
    confirm(&careful, &one("a", 1)).await;
    assert_eq!(count(&replica), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsafe_node_of_a_cluster_holds_up_only_its_own_streams() {
    let group = Group::start_cluster("").unwrap();
    let owner = group.find_owner("orders").unwrap();
    let mut streams = ["b", "c", "d", "e"].into_iter();
    let other = streams.find(|stream| group.find_owner(stream).unwrap() != owner).unwrap();
    let node = &group.servers[owner];
    node.ask("CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru").unwrap();
    let sinks = [node, &group.servers[group.find_owner(other).unwrap()]]
        .map(|entry| sink(&patient_config(entry.url())));
    for sink in &sinks {
        deliver(sink, &[to_stream("b", other)]).await;
        expect_refusal(sink, "redis.eviction").await;
        let error = sink.check().await.expect_err("one node").chain();
        assert!(error.contains(&node.address().to_string()), "{error}");
    }
    assert_eq!(count(node), "0");
    node.ask("CONFIG SET maxmemory-policy noeviction").unwrap();
    deliver(&sinks[1], &[one("a", 1)]).await;
}
