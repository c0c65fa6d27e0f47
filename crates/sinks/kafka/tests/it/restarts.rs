//! Brokers that are stopped, killed or replaced as leaders, and that forget transactional ids.
//!
//! Invariant: a `read_committed` consumer sees every event in its key's order, and with
//! transactions sees each once.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use postrider_core::{ErrorKind, Outcome, Record, Sink};
use postrider_servers::fault_proxy::FaultProxy;
use postrider_servers::fixtures::kafka::Isolation;
use postrider_servers::kafka::{Kafka as Cluster, Options, Tenant};
use postrider_servers::wait::Wait;
use postrider_sink_kafka::Kafka;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use crate::proxy::{Plan, start_proxy};
use crate::transactions::{
    are_all_duplicates, format_transactional_id, read_committed, read_committed_ids, read_to_end,
    settings,
};
use crate::{
    NOTES, PATIENCE, SHORT, TOPIC, are_all_confirmed, assert_in_order, config, deliver,
    fail_saying, ids, make_topic, publish, read_stored_ids, records_over_keys, sink, to_delivered,
};

type StopFn = fn(&mut Cluster, usize) -> postrider_servers::Result<()>;

async fn launch(options: Options) -> (Cluster, Tenant) {
    let cluster = block_in_place(|| Cluster::launch(&options)).expect("it starts");
    let broker = Tenant::join(&cluster);
    for topic in [TOPIC, NOTES] {
        make_topic(&broker, topic, 1, &[]);
    }
    (cluster, broker)
}

fn start_again(cluster: &mut Cluster) {
    block_in_place(|| cluster.start_again()).expect("it starts");
}

/// While the broker is gone, one sink runs into its timeout, and a call of another is dropped.
#[tokio::test(flavor = "multi_thread")]
async fn what_a_dropped_call_had_not_sent_is_never_sent() {
    let (mut cluster, broker) = launch(Options::default()).await;
    let hasty = sink(&config(&broker).timeout(SHORT).connect_timeout(SHORT));
    let patient = sink(&config(&broker).timeout(PATIENCE * 5));
    let events = records_over_keys(4, 1);
    let dropped = records_over_keys(1, 1);
    deliver(&hasty, &events[..1]).await;
    deliver(&patient, &events[1..2]).await;
    block_in_place(|| cluster.stop(0)).expect("it ends");
    assert_eq!(fail_saying(&hasty, &events[2], "no broker").await.kind(), ErrorKind::Transient);
    assert!(hasty.check().await.is_err());
    let call = timeout(Duration::from_millis(300), publish(&patient, &dropped)).await;
    assert!(call.is_err(), "nobody took it, yet {call:?}");
    start_again(&mut cluster);
    deliver(&hasty, &events[2..3]).await;
    deliver(&patient, &events[3..]).await;
    // As long as the client takes to find a broker again.
    sleep(Duration::from_millis(2_500)).await;
    assert_in_order(&read_stored_ids(&broker).await, &events);
}

/// Starts a call, runs `meanwhile` when only its commit is missing, and then lets the commit go.
async fn hold_commit(
    (proxy, sink): (&FaultProxy<Plan>, &Kafka),
    events: &[Record],
    meanwhile: impl Future<Output = ()>,
) -> Vec<Outcome> {
    proxy.hold();
    proxy.plan().holds_ends = true;
    let (outcomes, ()) = tokio::join!(publish(sink, events), async {
        proxy.wait_until_holding().await;
        meanwhile.await;
        proxy.release();
    });
    outcomes
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_transaction_and_a_fence_outlive_the_broker() {
    let (mut cluster, broker) = launch(Options::default()).await;
    let (proxy, proxied) = start_proxy(&broker);
    let relay = sink(&settings(&proxied).timeout(PATIENCE * 5));
    let events = records_over_keys(50, 3);
    deliver(&relay, &events[..10]).await;
    for (end, batch) in [(Cluster::stop as StopFn, 10..20), (Cluster::kill, 20..30)] {
        let restart = async {
            block_in_place(|| end(&mut cluster, 0)).expect("it ends");
            start_again(&mut cluster);
        };
        let outcomes = hold_commit((&proxy, &relay), &events[batch], restart).await;
        assert!(are_all_confirmed(&outcomes), "{outcomes:?}");
    }
    let written = read_to_end(&broker, TOPIC, Isolation::Uncommitted).await;
    assert_eq!(written.len(), 30, "no transaction was aborted and sent again");

    let take_over = async {
        deliver(&sink(&settings(&broker)), &events[..45]).await;
        block_in_place(|| cluster.stop(0)).expect("it ends");
        start_again(&mut cluster);
    };
    let late = hold_commit((&proxy, &relay), &events[30..40], take_over).await;
    assert!(!late.iter().any(|one| matches!(one, Outcome::Confirmed)), "{late:?}");
    deliver(&relay, &events[30..]).await;
    assert_eq!(read_committed_ids(&broker).await, ids(&events));
}

/// Kafka forgets whom it has fenced when the id expires, after seven idle days by default.
#[tokio::test(flavor = "multi_thread")]
async fn a_relay_whose_transactional_id_has_expired_repeats_nothing_of_another() {
    let expiry = "transactional.id.expiration.ms=2000
        transaction.remove.expired.transaction.cleanup.interval.ms=200";
    let (_cluster, broker) = launch(Options { settings: expiry, ..Options::default() }).await;
    make_topic(&broker, "plain", 1, &[]);
    let unnamed = sink(&config(&broker).topic(broker.name("plain")));
    deliver(&unnamed, &records_over_keys(1, 1)).await;
    let idle = sink(&settings(&broker));
    let other = sink(&settings(&broker));
    let events = records_over_keys(9, 2);
    deliver(&idle, &events[..3]).await;
    deliver(&other, &events[..6]).await;
    let id = format_transactional_id(&broker);
    block_in_place(|| broker.admin().wait_until_expired(&id)).expect("it expires");
    deliver(&idle, &events[3..]).await;
    assert_eq!(read_committed_ids(&broker).await, ids(&events));
    assert!(are_all_duplicates(&publish(&idle, &events).await));
    // This sink's id has been idle for even longer.
    assert!(are_all_confirmed(&publish(&unnamed, &events).await));
}

/// Sends batches until it is stopped, and counts them. Returns all that it has sent.
async fn send_load(sink: &Kafka, batches: &AtomicUsize, stop: &AtomicBool) -> Vec<Record> {
    let mut sent = Vec::new();
    while !stop.load(SeqCst) {
        let batch = records_over_keys(12, 4);
        deliver(sink, &batch).await;
        sent.extend(batch);
        batches.fetch_add(1, SeqCst);
        sleep(Duration::from_millis(30)).await;
    }
    sent
}

/// Each node leads and is ended once, so the transactions' coordinator and the controller are too.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn leaders_are_moved_stopped_and_killed_under_load() {
    end_leaders_under_load(&[Cluster::kill, Cluster::stop, Cluster::kill]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_is_killed_under_load() {
    end_leaders_under_load(&[Cluster::kill]).await;
}

/// Makes one node after another the leader, and ends it in the given way.
async fn end_leaders_under_load(ends: &[StopFn]) {
    let (mut cluster, broker) = launch(Options { nodes: 3, ..Options::default() }).await;
    make_topic(&broker, "plain", 1, &[]);
    let all: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let [once, plain] =
        [settings(&broker), config(&broker).topic(broker.name("plain"))].map(|mut settings| {
            settings.brokers = all.join(",");
            sink(&settings.timeout(SHORT * 2).connect_timeout(SHORT * 2))
        });
    let batches = <[AtomicUsize; 2]>::default();
    let stop = AtomicBool::new(false);
    let await_progress = || {
        let before = batches.each_ref().map(|one| one.load(SeqCst));
        let wait = Wait::new("both sinks go on", PATIENCE * 2);
        while batches.iter().zip(before).any(|(now, before)| now.load(SeqCst) < before + 2) {
            wait.pause().expect("in time");
        }
    };
    let disturb = || {
        for (node, end) in ends.iter().enumerate() {
            await_progress();
            for topic in [TOPIC, NOTES, "plain"] {
                let nodes = [node, (node + 1) % 3, (node + 2) % 3];
                cluster.admin().assign_partition(&broker.name(topic), &nodes).expect("moved");
            }
            await_progress();
            end(&mut cluster, node).expect("it ends");
            await_progress();
            cluster.start_again().expect("it starts");
        }
    };
    let (sent_once, sent_plain) = std::thread::scope(|scope| {
        let operator = scope.spawn(disturb);
        let load = async {
            let loads =
                (send_load(&once, &batches[0], &stop), send_load(&plain, &batches[1], &stop));
            let watch = async {
                // Each step of the operator has its own time limit.
                let wait = Wait::new("the operator has finished", Duration::MAX);
                while !operator.is_finished() {
                    wait.pause_async().await.expect("in time");
                }
                stop.store(true, SeqCst);
            };
            let (sent_once, sent_plain, ()) = tokio::join!(loads.0, loads.1, watch);
            (sent_once, sent_plain)
        };
        block_in_place(|| tokio::runtime::Handle::current().block_on(load))
    });
    // After a time-out of one key, the others may pass it.
    let arrived = read_committed_ids(&broker).await;
    assert_eq!(arrived.len(), sent_once.len());
    assert_in_order(&arrived, &sent_once);
    let arrived = read_committed(&broker, "plain").await;
    assert_in_order(
        &arrived.iter().map(|one| to_delivered(one).id).collect::<Vec<_>>(),
        &sent_plain,
    );
}
