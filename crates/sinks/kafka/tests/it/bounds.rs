//! A hostile server meets the limit of the Kafka sink.
//!
//! Invariant: the declared size is one that the client library accepts by default.

use std::time::Duration;

use postrider_core::Sink;
use postrider_servers::hostile::{Peer, Script};
use postrider_sink_kafka::KafkaConfig;

use crate::{SHORT, sink};

#[tokio::test(flavor = "multi_thread")]
async fn a_response_of_99_mb_is_not_read() {
    let script = Script::new().receive().send(99_000_000_u32.to_be_bytes()).repeat("a");
    let peer = Peer::start_with_script(script).unwrap();
    let sink = sink(&KafkaConfig::new(format!("127.0.0.1:{}", peer.port())).timeout(SHORT));
    // A second connection shows that the client has ended the first.
    let reconnect = async {
        while peer.attacks() < 2 {
            sink.check().await.unwrap_err();
        }
    };
    tokio::time::timeout(Duration::from_secs(120), reconnect).await.unwrap();
    peer.assert_bounded();
}
