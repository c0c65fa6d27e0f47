//! The sink against a server that misbehaves on the wire.
//!
//! Invariant: no attack ends the process, passes for a confirmation, or gets past TLS.

use std::sync::Arc;

use postrider_conformance::sink::is_confirmed_within;
use postrider_servers::hostile::{Attack, Protocol, run_suite};
use postrider_sink_webhook::Webhook;

#[tokio::test]
#[ignore = "needs: tools"]
async fn a_hostile_receiver_confirms_only_by_a_complete_head() {
    run_suite(Protocol::Http, async |case| {
        let config = crate::config(case.format_url("http", "https"));
        let sink = Webhook::new(&config, Arc::new(crate::RealClock)).unwrap();
        let is_confirmed = is_confirmed_within(&sink, case.timeout).await;
        let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
        assert_eq!(tasks, 0, "a connection runs on the caller's runtime");
        match case.attack {
            Attack::EndlessFrame
            | Attack::PreLoginFlood
            | Attack::SlowDrip
            | Attack::EarlyClose
            | Attack::WrongCertificate => assert!(!is_confirmed),
            _ => assert!(case.peer.most_bytes_sent() < 64 << 20),
        }
    })
    .await;
}
