//! A hostile server meets the limits of the NATS sink.
//!
//! Invariant: the error names the limit, so a timeout cannot pass for a refusal.

use std::time::Duration;

use postrider_core::{ErrorKind, Secret, Sink};
use postrider_servers::hostile::{Attack, Peer, Protocol, Script};
use postrider_servers::wait;

use crate::failures::sized;
use crate::{config, confirm, fail, one, sink};

const TIMEOUT: Duration = Duration::from_secs(60);
const ACK: &str = r#"{"stream":"a","seq":1}"#;

fn log_in() -> Script {
    Script::new().send("INFO {}\r\n").receive_until("PING\r\n").send("PONG\r\nPONG\r\n")
}

/// Forbids the search for the event's stream, and waits for the event.
fn deny_search(logged_in: Script) -> Script {
    let denial = "-ERR 'Permissions Violation for Publish to \"$JS.API.STREAM.NAMES\"'\r\n";
    logged_in.receive_until("STREAM.NAMES ").send(denial).receive_until("HPUB events.orders ")
}

fn await_event() -> Script {
    deny_search(log_in())
}

/// Answers a request, which starts at its reply subject.
fn reply(request: &[u8], body: &str) -> Vec<u8> {
    let request = String::from_utf8_lossy(request);
    let inbox = request.split(' ').next().expect("a reply subject");
    format!("MSG {inbox} 1 {}\r\n{body}\r\n", body.len()).into_bytes()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_breaks_a_limit_is_refused_with_the_reason() {
    let play = |attack, variant| Protocol::Nats.scripts(attack).remove(variant);

    for (script, reason) in [
        (play(Attack::EndlessFrame, 0), "a line of more than 64 KiB"),
        (play(Attack::PreLoginFlood, 0), "before the login"),
        (play(Attack::EndlessFrameAfterLogin, 0), "a message of more than 512 KiB"),
        (play(Attack::EndlessFrameAfterLogin, 1), "a line of more than 64 KiB"),
        (play(Attack::FloodAfterLogin, 0), "far more data"),
        (play(Attack::FloodAfterLogin, 1), "far more data"),
        (await_event().send("HMSG a 1 9 1\r\nx\r\n"), "not the NATS protocol"),
        (await_event().send("-ERR\r\n").close(), "closed the connection"),
        (await_event().answer(|to| reply(to, "{}")), "malformed"),
        (await_event().answer(|to| reply(to, &format!("{ACK:5000}"))), "too large"),
    ] {
        let peer = Peer::start_with_script(script).unwrap();
        let config = config(format!("nats://127.0.0.1:{}", peer.port()));
        let sink = sink(&config.timeout(TIMEOUT).connect_timeout(TIMEOUT));
        let error = fail(&sink, &one("a", 1)).await;
        assert!(error.chain().contains(reason), "{reason}: {}", error.chain());
        assert_eq!(error.kind(), ErrorKind::Transient);
    }
}

#[tokio::test]
async fn a_stream_name_from_the_server_cannot_add_a_command() {
    let names = |to: &[u8]| reply(to, r#"{"total":1,"streams":["a b 0\r\n\r\nPUB c"]}"#);
    let peer =
        Peer::start_with_script(log_in().receive_until("STREAM.NAMES ").answer(names)).unwrap();
    let config = config(format!("nats://127.0.0.1:{}", peer.port())).subject("a");
    let error = sink(&config.timeout(TIMEOUT)).check().await.unwrap_err().chain();
    assert!(error.contains("malformed"), "{error}");
}

/// The peer would confirm the event, but never answers the search for its stream.
#[tokio::test]
async fn silence_does_not_pass_for_a_safe_stream() {
    let script = log_in().receive_until("HPUB events.orders ").answer(|to| reply(to, ACK));
    let peer = Peer::start_with_script(script).unwrap();
    let config = config(format!("nats://127.0.0.1:{}", peer.port()));
    let config = config.timeout(Duration::from_millis(100)).connect_timeout(TIMEOUT);
    for sink in [sink(&config), sink(&config.clone().stream("a"))] {
        for number in 0..5 {
            assert_ne!(fail(&sink, &one("a", number)).await.kind(), ErrorKind::Permanent);
        }
    }
}

/// The good server wants a token, and an answer to its ping. It then announces its shutdown.
#[tokio::test]
async fn the_sink_passes_a_hostile_server_and_leaves_one_that_stops() {
    let greeted = Script::new().send("INFO {}\r\n").receive_until(r#""auth_token":"t""#);
    let script = deny_search(greeted.send("PONG\r\nPONG\r\n"));
    let script = script.send("INFO {\"ldm\":true}\r\n").answer(|to| reply(to, ACK));
    let good =
        Peer::start_with_script(script.send("PING\r\n").receive_until("PONG\r\n").close()).unwrap();
    let bad = Peer::start(Protocol::Nats, Attack::EndlessFrame).unwrap();
    let mut config = config(format!("nats://t@127.0.0.1:{}", good.port()));
    config.servers.push(Secret::new(format!("nats://127.0.0.1:{}", bad.port())));
    let sink = sink(&config.timeout(TIMEOUT).connect_timeout(TIMEOUT));
    for number in 1..=8 {
        confirm(&sink, &one("a", number)).await;
        assert_eq!(good.connections(), number);
    }
    wait::until("the sink answers the ping", async || good.attacks() > 0).await;
}

#[tokio::test]
async fn a_limit_in_a_later_info_applies_to_the_next_event() {
    let script = await_event().send("INFO {\"max_payload\":1000}\r\n").answer(|to| reply(to, ACK));
    let peer = Peer::start_with_script(script).unwrap();
    let sink = sink(&config(format!("nats://127.0.0.1:{}", peer.port())).timeout(TIMEOUT));
    confirm(&sink, &one("a", 1)).await;
    let error = fail(&sink, &sized("a", 2, 2_000)).await.chain();
    assert!(error.contains("max_payload") && error.contains("1000"), "{error}");
}

/// A replicated stream of NATS 2.10 answers so after it has refused the event.
#[tokio::test]
async fn a_duplicate_without_a_sequence_is_not_confirmed() {
    let answer = |to: &[u8]| reply(to, r#"{"stream":"a","seq":0,"duplicate": true}"#);
    let peer = Peer::start_with_script(await_event().answer(answer)).unwrap();
    let sink = sink(&config(format!("nats://127.0.0.1:{}", peer.port())).timeout(TIMEOUT));
    let error = fail(&sink, &one("a", 1)).await;
    assert_eq!(error.kind(), ErrorKind::Throttled { retry_after: None });
}
