//! The sink against a server that misbehaves on the wire.

use postrider_conformance::sink::is_confirmed_within;
use postrider_core::Sink;
use postrider_servers::aws::{LOGIN, Reply};
use postrider_servers::hostile::{Attack, Protocol, run_suite};
use postrider_settings::from_toml;
use postrider_sink_aws::AwsSink;

use crate::{BOTH, expect_failure, start};

#[tokio::test]
async fn a_hostile_server_confirms_nothing() {
    run_suite(Protocol::Http, async |case| {
        let url = case.format_url("http", "https");
        let text = format!("queue_url = '{url}/1/q.fifo'\n{LOGIN}");
        let sink = AwsSink::for_queue(&from_toml(&text).unwrap()).unwrap();
        assert!(!is_confirmed_within(&sink, case.timeout).await);
        let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
        assert_eq!(tasks, 0, "a connection runs on the caller's runtime");
        // Interim answers are read and dropped until the time is over.
        assert!(case.attack == Attack::PreLoginFlood || case.peer.most_bytes_sent() < 64 << 20);
    })
    .await;
}

/// These are short enough to reach the SDK's parsers.
#[tokio::test]
async fn odd_and_deeply_nested_answers_are_transient() {
    let xml = "<a>".repeat(20_000);
    for body in [
        String::new(),
        "{}".to_owned(),
        "<html>é</html>".to_owned(),
        format!("{{\"a\":{}", "[".repeat(100_000)),
        "{\"a\":".repeat(40_000),
        format!("<PublishBatchResponse><PublishBatchResult>{xml}"),
        format!("<ErrorResponse><Error>{xml}"),
    ] {
        for status in [200, 400] {
            let reply = Reply::new(status, &body);
            let (front, _) = start(move |_| reply.clone());
            for sink in BOTH.map(|open| open(&front, "q", "")) {
                assert!(expect_failure(&sink).await.is_retryable());
                assert!(sink.check().await.is_err());
            }
        }
    }
}
