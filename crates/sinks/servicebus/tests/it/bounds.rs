//! Tests each limit of the sink against a hostile server.
//!
//! Invariant: the error names the limit, so a timeout cannot pass for a refusal.

use std::time::Duration;

use postrider_core::{ErrorKind, Secret};
use postrider_servers::hostile::{Attack, Peer, Protocol, Script};
use postrider_sink_servicebus::ServiceBusConfig;

use crate::{fail, record, sink};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends one frame behind the protocol header.
fn send_frame(body: &[u8]) -> Script {
    let size = u32::try_from(8 + body.len()).expect("a small frame").to_be_bytes();
    Script::new().receive().send([&b"AMQP\x03\x01\0\0"[..], &size, &[2, 1, 0, 0], body].concat())
}

/// Sends a frame's size behind the protocol header, and then nothing.
fn send_size_alone(size: u32) -> Script {
    Script::new().receive().send([&b"AMQP\x03\x01\0\0"[..], &size.to_be_bytes()].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_breaks_a_limit_is_refused_with_the_reason() {
    let play = |attack, variant| Protocol::Amqp10.scripts(attack).remove(variant);

    for (script, reason) in [
        (play(Attack::EndlessFrame, 0), "more than 64 KiB"),
        // The library must not get a frame that ends with its size.
        (send_size_alone(4), "not an AMQP 1.0 frame"),
        (play(Attack::FloodAfterLogin, 1), "before the login"),
        (send_frame(&b"\0\x53\x40".repeat(100)), "more than 16 levels"),
        // A descriptor that declares 1 GiB.
        (send_frame(b"\0\xb3\x40\0\0\0"), "longer than its frame"),
        // An array of 65,536 nulls.
        (send_frame(b"\0\x53\x40\xf0\0\0\0\x05\0\x01\0\0\x40"), "more than 1024 values"),
        // The library would read the empty array's type as the start of a 1 GiB symbol.
        (send_frame(b"\0\x53\x40\xe0\x02\0\xb3\x40\x40\x40\x40"), "not an AMQP 1.0 frame"),
        // A disposition for four billion deliveries.
        (send_frame(b"\0\x53\x15\xc0\x08\x03\x41\x43\x70\xff\xff\xff\xff"), "far more data"),
    ] {
        let peer = Peer::start_with_script(script).unwrap();
        let text = format!(
            "Endpoint=sb://127.0.0.1:{};SharedAccessKeyName=a;SharedAccessKey=b;EntityPath=q;\
             UseDevelopmentEmulator=true",
            peer.port()
        );
        let config = ServiceBusConfig::new().connection_string(Secret::new(text));
        let sink = sink(&config.timeout(TIMEOUT).connect_timeout(TIMEOUT));
        let error = fail(&sink, record(1, "a", b"{}")).await;
        assert!(error.chain().contains(reason), "{reason}: {}", error.chain());
        assert_eq!(error.kind(), ErrorKind::Transient);
    }
}
