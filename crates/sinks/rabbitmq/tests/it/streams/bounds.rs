//! A hostile server meets the limits of the stream sink.
//!
//! Invariant: the error names the limit, so a timeout cannot pass for a refusal.

use std::time::Duration;

use postrider_core::{ErrorKind, Secret};
use postrider_servers::hostile::{Attack, Peer, Protocol};
use postrider_sink_rabbitmq::RabbitMqStreamConfig;

use super::{fail, sink};
use crate::one;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_breaks_a_limit_is_refused_with_the_reason() {
    let play = |attack, variant| Protocol::RabbitStream.scripts(attack).remove(variant);

    for (script, reason) in [
        (play(Attack::EndlessFrame, 1), "without a subscription"),
        (play(Attack::EndlessFrameAfterLogin, 1), "without a subscription"),
        (play(Attack::PreLoginFlood, 0), "before the login"),
        (play(Attack::FloodAfterLogin, 0), "far more data"),
    ] {
        let peer = Peer::start_with_script(script).unwrap();
        let url = Secret::new(format!("rabbitmq-stream://a:b@127.0.0.1:{}", peer.port()));
        let config = RabbitMqStreamConfig::new(vec![url], "s", "p");
        let sink = sink(&config.timeout(TIMEOUT).connect_timeout(TIMEOUT));
        let error = fail(&sink, &one("a", 1)).await;
        assert!(error.chain().contains(reason), "{reason}: {}", error.chain());
        assert_eq!(error.kind(), ErrorKind::Transient);
    }
}
