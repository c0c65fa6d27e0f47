//! Heartbeats on idle and silent connections, and the limit on connections.
//!
//! Invariant: a live connection is kept, a dead one is noticed in bounded time, and the sink never
//! exceeds its limit.

use std::time::Duration;

use postrider_core::{ErrorKind, Outcome, PartitionId, Publish, Secret, Sink};
use postrider_servers::fault_proxy::FaultProxy;
use postrider_servers::wait::Wait;
use postrider_sink_rabbitmq::RabbitMqStreamConfig;
use tokio::time::timeout;

use super::proxy::{Plan, start_proxy};
use super::{Broker, confirm, fail, ids_of, make_super, publish_all, sink};
use crate::one;

/// The limit that the guide names.
const MAX_CONNECTIONS: usize = 256;

fn config_via_proxy(proxy: &FaultProxy<Plan>, broker: &Broker) -> RabbitMqStreamConfig {
    broker.config().servers(vec![Secret::new(proxy.url())]).timeout(Duration::from_secs(120))
}

/// The server ends a connection that is silent for two to three times of the second.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_connection_lives_by_heartbeats() {
    let broker = Broker::shared().await;
    let proxy = start_proxy(&broker);
    proxy.plan().heartbeat_s = Some(1);
    let sink = sink(&config_via_proxy(&proxy, &broker));
    confirm(&sink, &[one("a", 1)]).await;
    // Two a second: it outlives the server's patience more than twice.
    let wait = Wait::new("the sink has sent 16 heartbeats", Duration::from_secs(40));
    while proxy.plan().heartbeats < 16 {
        wait.pause_async().await.expect("in time");
    }
    confirm(&sink, &[one("a", 2)]).await;
    assert_eq!(proxy.connections().accepted, 1);
    assert!(timeout(Duration::from_secs(20), sink.close()).await.is_ok());
}

/// Its answers are waited for longer than the test may take: it is by its silence that it is
/// noticed.
#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_fell_silent_is_noticed_idle_and_in_use() {
    let broker = Broker::shared().await;
    let proxy = start_proxy(&broker);
    proxy.plan().heartbeat_s = Some(1);
    let sink = sink(&config_via_proxy(&proxy, &broker));
    let events = [one("a", 1), one("a", 2), one("a", 3)];
    confirm(&sink, &events[..1]).await;
    proxy.silence_all();
    let wait = Wait::new("the sink notices the silence", Duration::from_secs(40));
    while proxy.connections().ended < 1 {
        wait.pause_async().await.expect("in time");
    }
    confirm(&sink, &events[1..2]).await;
    assert_eq!(proxy.connections().accepted, 2);
    proxy.silence_all();
    let failed = timeout(Duration::from_secs(40), fail(&sink, &events[2])).await;
    let error = failed.expect("it was noticed");
    assert_eq!(error.kind(), ErrorKind::Transient, "{}", error.chain());
    publish_all(&sink, &events[2..]).await;
    assert_eq!(broker.read_ids().await, ids_of(&events));
}

/// Of more partitions and streams than connections, each gets one in its turn.
#[tokio::test(flavor = "multi_thread")]
async fn there_are_never_more_connections_than_the_limit() {
    let broker = Broker::shared().await;
    let proxy = start_proxy(&broker);
    let super_stream = make_super(&broker, 4).await;
    let config = config_via_proxy(&proxy, &broker).stream(super_stream).super_stream(true);
    let sink = sink(&config);
    let partitions: Vec<PartitionId> = (0..70).map(|n| PartitionId::numbered(n, 70)).collect();
    for partition in &partitions {
        // By twelve keys each of the streams is met.
        let records: Vec<_> = (0..12).map(|n| one(&format!("{partition}-{n}"), n)).collect();
        let outcomes = sink.publish(Publish::new(partition, &records)).await;
        let all = outcomes.iter().all(|one| matches!(one, Outcome::Confirmed));
        assert!(all, "{partition}: {outcomes:?}");
    }
    let seen = proxy.connections();
    // The proxy notices an end a little later than the sink. Without a limit there are 280.
    assert!(seen.accepted > MAX_CONNECTIONS && seen.most_open <= MAX_CONNECTIONS + 8, "{seen:?}");
}
