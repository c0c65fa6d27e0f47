//! A hostile server meets the limits of the RabbitMQ sink.
//!
//! Invariant: the error names the limit, so a timeout cannot pass for a refusal.

use std::time::Duration;

use postrider_core::ErrorKind;
use postrider_servers::hostile::{Attack, Peer, Protocol, Script};

use crate::{config, fail, one, sink};

const TIMEOUT: Duration = Duration::from_secs(60);

fn encode_sized(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).expect("a small frame").to_be_bytes(), bytes].concat()
}

fn encode_frame(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind, 0, 1][..], &encode_sized(body), &[0xce]].concat()
}

/// Returns a message with a content type and one header, which is an array of `values`.
fn encode_return(values: &[u8]) -> Vec<u8> {
    let table = encode_sized(&[b"\x01aA".to_vec(), encode_sized(values)].concat());
    let header = [&[0, 60][..], &[0; 10], b"\xa0\0\x01a", &table].concat();
    [encode_frame(1, &[0, 60, 0, 50, 1, 56, 0, 0, 0]), encode_frame(2, &header)].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_breaks_a_limit_is_refused_with_the_reason() {
    let play = |attack, variant| Protocol::Amqp091.scripts(attack).remove(variant);
    let send = |bytes| Script::new().receive().send(bytes);
    let nested = (0..100).fold(Vec::new(), |inner, _| [vec![b'A'], encode_sized(&inner)].concat());
    for (script, reason) in [
        (play(Attack::DeepNesting, 0), "more than 128 KiB"),
        (play(Attack::DeepNesting, 1), "more than 8 levels"),
        (play(Attack::EndlessFrame, 0), "more than 128 KiB"),
        (play(Attack::PreLoginFlood, 0), "before the login"),
        (play(Attack::EndlessFrameAfterLogin, 0), "larger than every message sent"),
        (play(Attack::FloodAfterLogin, 0), "two returned messages"),
        (play(Attack::FloodAfterLogin, 1), "far more data"),
        (send(encode_return(&nested)), "more than 8 levels"),
        (send(encode_return(&[b'V'; 2_000])), "more than 1024 values"),
        // queue.declare has a table too.
        (send(encode_frame(1, &[0, 50, 0, 10])), "not meant for a publisher"),
        (send(encode_frame(1, &[0, 10, 0, 30, 0, 0, 0, 0, 0, 9, 0, 0])), "frame_max of less"),
    ] {
        let peer = Peer::start_with_script(script).unwrap();
        let config = config(&format!("amqp://a:b@127.0.0.1:{}", peer.port()), "e");
        let sink = sink(&config.timeout(TIMEOUT).connect_timeout(TIMEOUT));
        let error = fail(&sink, &one("a", 1)).await;
        assert!(error.chain().contains(reason), "{reason}: {}", error.chain());
        assert_eq!(error.kind(), ErrorKind::Transient);
    }
}
