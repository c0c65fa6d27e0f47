//! The sink against a server that misbehaves on the wire.
//!
//! Invariant: no attack ends the process, passes for a confirmation, or gets past TLS.

use postrider_conformance::sink::is_confirmed_within;
use postrider_servers::hostile::{Protocol, run_suite};
use postrider_sink_kafka::{Kafka, KafkaConfig};

#[tokio::test]
async fn a_hostile_server_gets_no_event_confirmed() {
    run_suite(Protocol::Kafka, async |case| {
        let config = KafkaConfig::new(format!("127.0.0.1:{}", case.peer.port()));
        let sink = Kafka::new(&config.encrypt(case.choose(false, true))).unwrap();
        assert!(!is_confirmed_within(&sink, case.timeout).await);
    })
    .await;
}
