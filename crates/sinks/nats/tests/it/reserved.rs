//! Events whose topics name subjects of the server or of its clients.
//!
//! Invariant: no event reaches a reply subject or the JetStream API.

use postrider_conformance::samples::{key, record};
use postrider_core::{ErrorKind, EventType, NewEvent, Record, Topic};
use postrider_servers::nats::Version;

use crate::{STREAM, config, fail, sink, start};

fn build_record(topic: &str) -> Record {
    let topic = Topic::new(topic).expect("valid");
    let event = NewEvent::builder(key("k"), topic, EventType::new("E").expect("valid"));
    record(event.build().expect("valid"), 0)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_reaches_no_reply_subject_and_no_api() {
    let (server, admin) = start(Version::New, "").await;
    let sink = sink(&config(server.url()).subject("{topic}"));
    fail(&sink, &build_record(&format!("$JS.API.STREAM.DELETE.{STREAM}"))).await;
    admin.get_stream(STREAM).await.expect("the stream is still there");
    for topic in ["_INBOX.a.1", "_R_.a", "_GR_.a"] {
        let error = fail(&sink, &build_record(topic)).await;
        assert_eq!(error.kind(), ErrorKind::Permanent, "{error}");
        assert!(error.chain().contains("reserved"), "{error}");
    }
}
