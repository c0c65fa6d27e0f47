//! The admin listener.

use std::net::{SocketAddr, TcpListener, TcpStream};

use rustix::process::Signal;

use crate::harness::{Home, Receiver, eventually, parse_address, send_http, send_http_with};

const JSONL: &str = "kind = 'jsonl'\npath = 'events.jsonl'";
const VIEWER: &str = "viewer-0123456789abcdef0123456789";
const OPERATOR: &str = "operator-0123456789abcdef0123456789";

fn format_config(sink: &str, listen: &str) -> String {
    format!(
        "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n[[sink]]\n{sink}\n\n\
         [admin]\nlisten = \"{listen}\"\n"
    )
}

#[test]
fn metrics_and_readiness_tell_what_the_relay_does() {
    let home = Home::with_outbox();
    let receiver = Receiver::start();
    let sink = format!(
        "kind = \"webhook\"\nurl = \"http://{}/\"\nallow_private = true\nunsigned = true",
        receiver.address
    );
    home.write("postrider.toml", format_config(&sink, "127.0.0.1:0"));
    home.append(&[("a", "First")]);
    let relay = home.start(&["run"]);
    let address = parse_address(&relay.wait_for_line("/metrics"));
    assert_eq!(send_http(address, "GET /healthz", ""), (200, "ok\n".to_owned()));
    eventually("it is ready", || (send_http(address, "GET /readyz", "").0 == 200).then_some(()));
    eventually("the event is counted", || {
        let (status, text) = send_http(address, "GET /metrics", "");
        assert_eq!(status, 200);
        let counted = text
            .lines()
            .any(|line| line.starts_with("postrider_published_total{sink=\"webhook\"} 1"));
        (counted && receiver.accepted().len() == 1).then_some(())
    });
    for name in ["source_state", "seconds_since_progress"] {
        let line = format!("postrider_{name}{{sink=\"webhook\"}} 0\n");
        eventually(name, || send_http(address, "GET /metrics", "").1.contains(&line).then_some(()));
    }
    assert_eq!(send_http(address, "GET /absent", "").0, 404);
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[test]
fn a_halted_sink_makes_it_not_ready_with_the_reason_and_holds_up_no_other() {
    let home = Home::with_outbox();
    let receiver = Receiver::start();
    receiver.refuse_bodies_with(Some("First"));
    let sinks = format!(
        "kind = \"webhook\"\nurl = \"http://{}/\"\nallow_private = true\nunsigned = true\n\
         on_failure = \"halt\"\n\n[[sink]]\nkind = \"jsonl\"\npath = \"events.jsonl\"",
        receiver.address
    );
    home.write("postrider.toml", format_config(&sinks, "127.0.0.1:0"));
    let relay = home.start(&["run"]);
    let address = parse_address(&relay.wait_for_line("/metrics"));
    eventually("it is ready", || (send_http(address, "GET /readyz", "").0 == 200).then_some(()));
    home.append(&[("a", "First")]);
    let text = eventually("it is not ready any more", || {
        let (status, text) = send_http(address, "GET /readyz", "");
        (status == 503).then_some(text)
    });
    assert!(text.contains("webhook") && text.contains("422"), "{text}");
    let by_name = |request| send_http_with(address, request, "host: evil.example", "");
    assert_eq!(by_name("GET /readyz"), (503, "not ready\n".to_owned()), "no reason for a web page");
    assert_eq!([by_name("GET /metrics").0, by_name("GET /").0], [421, 421]);
    assert_eq!(send_http(address, "GET /healthz", "").0, 200, "the process itself is well");
    eventually("the other sink goes on", || {
        let lines = home.read_lines("events.jsonl");
        (lines.lines().count() == 1).then_some(())
    });
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[test]
fn an_address_that_is_taken_is_an_error_when_it_was_asked_for() {
    let home = Home::with_outbox();
    let taken = TcpListener::bind("127.0.0.1:0").expect("bound");
    let address = taken.local_addr().expect("bound").to_string();
    home.write("postrider.toml", format_config("kind = \"jsonl\"\npath = \"e.jsonl\"", &address));
    home.postrider(&["run"]).expect(1).expect_stderr(&[
        "error: cannot listen on 127.0.0.1:",
        "[admin] listen",
        "--admin",
    ]);
}

#[test]
fn idle_connections_stop_neither_probes_nor_delivery() {
    let home = Home::with_outbox();
    let receiver = Receiver::start();
    let url = format!("http://{}/", receiver.address);
    let sink = format!("kind = 'webhook'\nurl = '{url}'\nallow_private = true\nunsigned = true");
    home.write("postrider.toml", format_config(&sink, "127.0.0.1:0"));
    let relay = home.start_after("ulimit -n 256", &["run"]);
    let address = parse_address(&relay.wait_for_line("/metrics"));
    let _idle: Vec<_> = (0..320).map(|_| TcpStream::connect(address).expect("connected")).collect();
    eventually("it is ready", || (send_http(address, "GET /readyz", "").0 == 200).then_some(()));
    home.append(&[("a", "First")]);
    eventually("the sink gets a new connection", || receiver.accepted().pop());
    assert!(!relay.output().contains("Too many open files"));
}

#[test]
fn reasons_and_metrics_need_a_token_unless_the_listener_is_private() {
    let receiver = Receiver::start();
    receiver.refuse_bodies_with(Some("First"));
    let sink = format!(
        "kind = 'webhook'\nurl = 'http://{}/'\nallow_private = true\nunsigned = true\n\
         on_failure = 'halt'",
        receiver.address
    );
    let tokens = format!("viewer_token = '{VIEWER}'\noperator_token = '{OPERATOR}'");
    for (listen, keys, has_tokens, is_public) in [
        ("0.0.0.0:0", "", false, false),
        ("0.0.0.0:0", "public_metrics = true", false, true),
        ("0.0.0.0:0", &format!("{tokens}\nallow_plain = true"), true, false),
        ("127.0.0.1:0", &tokens, true, false),
        ("127.0.0.1:0", "hosts = 'other, relay.example'", false, false),
    ] {
        let home = Home::with_outbox();
        home.append(&[("a", "First")]);
        home.write("postrider.toml", format_config(&sink, listen) + keys);
        let relay = home.start(&["run"]);
        let port = parse_address(&relay.wait_for_line("/metrics")).port();
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let get =
            |path: &str, header: &str| send_http_with(address, &format!("GET {path}"), header, "");
        // It is also not ready while it starts, and then ready until the sink halts.
        eventually("the sink halts", || relay.output().contains("sink_halted").then_some(()));
        for token in ["", &VIEWER[..32], &format!("{VIEWER}0"), VIEWER, OPERATOR] {
            let is_valid = has_tokens && [VIEWER, OPERATOR].contains(&token);
            let header = format!("authorization: Bearer {token}");
            let (_, text) = eventually("it is not ready", || {
                Some(get("/readyz", &header)).filter(|(status, _)| *status == 503)
            });
            assert_eq!(text != "not ready\n", is_valid, "{keys}, {token}: {text}");
            let expected = if is_valid || is_public { 200 } else { 401 };
            assert_eq!(get("/metrics", &header).0, expected, "{keys}, {token}");
        }
        assert_eq!(get("/healthz", "host: 10.1.2.3:9180").0, 200, "a kubelet's probe");
        assert_eq!(get("/healthz", "host: relay.example").0, 200, "{keys}");
        assert_eq!(get("/readyz", "host: relay.example"), (503, "not ready\n".to_owned()));
        let signed = format!("host: relay.example\r\nauthorization: Bearer {VIEWER}");
        assert_eq!(get("/readyz", &signed).1 != "not ready\n", has_tokens, "{keys}");
        let expected = if keys.starts_with("hosts") { 401 } else { 421 };
        assert_eq!(get("/metrics", "host: relay.example").0, expected, "{keys}");
        assert!(!relay.output().contains("0123456789abcdef"));
    }
}

#[test]
fn weak_tokens_and_tokens_in_plain_text_are_refused() {
    let home = Home::with_outbox();
    let viewer = format!("viewer_token = '{VIEWER}'");
    for (listen, keys, says) in [
        ("off", "viewer_token = 'short'", "admin.viewer_token: needs 32"),
        ("off", &format!("{viewer}\noperator_token = '{VIEWER}'"), "admin.operator_token: is the"),
        ("off", "hosts = 'relay:9180'", "admin.hosts"),
        ("0.0.0.0:0", &viewer, "admin.listen: plain text"),
        ("off", &viewer, "--admin: listen: plain text"),
    ] {
        home.write("postrider.toml", format_config(JSONL, listen) + keys);
        let relay = home.start(&["run", "--admin", "0.0.0.0:0"]);
        relay.wait_for_line(says);
        assert_eq!(relay.wait_for_exit(), Some(2));
    }
    // Only the relay needs to know the tokens.
    home.write("postrider.toml", format_config(JSONL, "off") + "viewer_token = 'file:absent'");
    home.postrider(&["status"]).expect(0);
}

#[test]
fn run_with_wait_is_not_ready_until_the_source_can_be_used() {
    let home = Home::new();
    let start = |url: &str, reason: &str| {
        home.write("postrider.toml", format_config(JSONL, "127.0.0.1:0").replace("app.db", url));
        let relay = home.start(&["run", "--wait"]);
        let address = parse_address(&relay.wait_for_line("/metrics"));
        relay.wait_for_line(reason);
        eventually(reason, || {
            send_http(address, "GET /readyz", "").1.contains(reason).then_some(())
        });
        assert_eq!(send_http(address, "GET /healthz", "").0, 200);
        // The relay exports its gauges on a timer, so they follow /readyz.
        eventually("the gauge agrees", || {
            send_http(address, "GET /metrics", "").1.contains("postrider_ready 0").then_some(())
        });
        (relay, address)
    };
    let (absent, _) = start("absent.db", "run postrider init");
    let (late, address) = start("app.db", "run postrider init");
    home.postrider(&["init"]).expect(0);
    eventually("it is ready", || (send_http(address, "GET /readyz", "").0 == 200).then_some(()));
    let url = format!("sqlite:file:{}?mode=ro", home.path("app.db").display());
    let (read_only, _) = start(&url, "the database is read-only");
    for relay in [absent, late, read_only] {
        relay.send_signal(Signal::TERM);
        assert_eq!(relay.wait_for_exit(), Some(0));
    }
}

#[test]
fn the_gauges_of_a_removed_consumer_return_to_zero() {
    let home = Home::with_outbox();
    let old = format_config(&format!("{JSONL}\nname = 'old'"), "off");
    // A consumer can be removed only while no relay of its own group runs.
    home.write("postrider.toml", old + "[relay]\ngroup = 'old'\n");
    home.append(&[("a", "First")]);
    let relay = home.start(&["run"]);
    eventually("it delivers", || home.path("events.jsonl").metadata().ok().filter(|m| m.len() > 0));
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
    home.append(&[("a", "Second")]);
    home.write("postrider.toml", format_config(JSONL, "127.0.0.1:0"));
    let relay = home.start(&["run"]);
    let address = parse_address(&relay.wait_for_line("/metrics"));
    let is_pending = || {
        let metrics = send_http(address, "GET /metrics", "").1;
        let series = "postrider_pending_events{sink=\"old\"";
        metrics.lines().any(|line| line.starts_with(series) && line.ends_with(" 1"))
    };
    eventually("an event is pending", || is_pending().then_some(()));
    home.postrider(&["consumers", "remove", "old", "--yes"]).expect(0);
    eventually("nothing is pending", || (!is_pending()).then_some(()));
}
