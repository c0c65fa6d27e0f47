//! The sink against a server that misbehaves on the wire.
//!
//! Invariant: no attack ends the process, passes for a confirmation, or gets past TLS.

use std::sync::Arc;

use postrider_conformance::clock::TokioClock;
use postrider_conformance::sink::is_confirmed_within;
use postrider_core::Secret;
use postrider_servers::hostile::{Protocol, run_suite};
use postrider_sink_rabbitmq::{RabbitMq, RabbitMqConfig, RabbitMqStream, RabbitMqStreamConfig};

#[tokio::test]
async fn a_hostile_server_gets_no_event_confirmed() {
    run_suite(Protocol::Amqp091, async |case| {
        let url = Secret::new(case.format_url("amqp", "amqps"));
        let sink = RabbitMq::new(&RabbitMqConfig::new(vec![url], "a")).unwrap();
        assert!(!is_confirmed_within(&sink, case.timeout).await);
    })
    .await;
}

#[tokio::test]
async fn a_hostile_stream_server_gets_no_event_confirmed() {
    run_suite(Protocol::RabbitStream, async |case| {
        let url = Secret::new(case.format_url("rabbitmq-stream", "rabbitmq-stream+tls"));
        let config = RabbitMqStreamConfig::new(vec![url], "a", "a");
        let sink = RabbitMqStream::new(&config, Arc::new(TokioClock::default())).unwrap();
        assert!(!is_confirmed_within(&sink, case.timeout).await);
    })
    .await;
}
