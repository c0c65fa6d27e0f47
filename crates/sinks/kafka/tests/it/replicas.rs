//! Topics that the loss of one broker can lose.
//!
//! Invariant: such a topic gets no record, and holds up no other topic.

use postrider_core::{ErrorKind, Outcome, Sink};
use postrider_servers::kafka::{Kafka as Cluster, Options, Tenant};
use postrider_sink_kafka::KafkaConfig;
use rdkafka::mocking::MockCluster;
use tokio::task::block_in_place;

use crate::{
    PATIENCE, TOPIC, administer, config, configure_topic, confirm, deliver, fail_saying, ids,
    make_topic, one, publish, read_stored_ids, sink,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_single_replica_in_a_cluster_holds_its_own_events_unless_it_is_accepted() {
    let cluster = MockCluster::new(2).expect("a cluster");
    for (topic, replicas) in [("lone", 1), ("safe", 2)] {
        cluster.create_topic(topic, 1, replicas).expect("made");
    }
    let settings = KafkaConfig::new(cluster.bootstrap_servers()).connect_timeout(PATIENCE);
    let varying = settings.clone().topic("{key}");
    let outcomes = publish(&sink(&varying), &[one("lone", 1), one("safe", 2)]).await;
    let [Outcome::Failed(error), Outcome::Confirmed] = &outcomes[..] else {
        panic!("{outcomes:?}")
    };
    assert!(error.is_unsafe_destination() && error.kind() == ErrorKind::Transient, "{error:?}");
    assert!(error.chain().contains("the topic lone has only one replica"), "{error:?}");

    let constant = settings.topic("lone");
    let error = sink(&constant).check().await.expect_err("unsafe");
    assert_eq!(error.code_id(), Some("kafka.replicas"));
    let accepting = sink(&constant.accept(vec!["kafka.replicas".into()]));
    assert_eq!(accepting.examine().await.expect("examined").len(), 1);
    accepting.check().await.expect("accepted");
    confirm(&accepting, &one("a", 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn events_wait_for_each_remedy_and_then_arrive() {
    let options = Options { nodes: 3, ..Options::default() };
    let cluster = block_in_place(|| Cluster::launch(&options)).expect("it starts");
    let broker = Tenant::join(&cluster);
    make_topic(&broker, TOPIC, 1, &[("min.insync.replicas", "1")]);
    let assign = |nodes: &[usize]| {
        administer(&broker, |admin| admin.assign_partition(&broker.name(TOPIC), nodes));
    };
    let (sink, events) = (sink(&config(&broker)), [one("a", 1)]);
    assign(&[0]);
    fail_saying(&sink, &events[0], "raise the topic's replication factor to 3").await;
    assign(&[0, 1, 2]);
    fail_saying(&sink, &events[0], "set min.insync.replicas=2").await;
    assert_eq!(read_stored_ids(&broker).await, []);
    configure_topic(&broker, "min.insync.replicas", "2");
    deliver(&sink, &events).await;
    assert_eq!(read_stored_ids(&broker).await, ids(&events));
}
