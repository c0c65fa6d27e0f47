//! Scripts for the protocols that are made of lines: HTTP, NATS and Redis.
//!
//! Invariant: a peer accepts any login.

use super::attack::{Attack, DEPTHS, HUGE_BYTES};
use super::script::Script;

fn nest_json(depth: usize) -> String {
    format!("{{\"a\":{}{}}}", "[".repeat(depth), "]".repeat(depth))
}

pub(super) fn build_http(attack: Attack) -> Vec<Script> {
    let open = || Script::new().receive_until("\r\n\r\n");
    let head = |status: u16, header: &str| {
        format!("HTTP/1.1 {status} X\r\ncontent-type: application/json\r\n{header}\r\n\r\n")
    };
    let respond = |body: &str| head(200, &format!("content-length: {}", body.len())) + body;
    match attack {
        Attack::EndlessFrame => vec![open().send("HTTP/1.1 200 OK\r\nx: ").repeat("a")],
        Attack::DeepNesting => DEPTHS.map(|depth| open().send(respond(&nest_json(depth)))).into(),
        Attack::PreLoginFlood => vec![
            open().send("HTTP/1.1 200 OK\r\n").repeat("x: a\r\n"),
            open().repeat("HTTP/1.1 100 Continue\r\n\r\n"),
        ],
        Attack::ReplayedAnswer => vec![open().replay(respond("{}"))],
        Attack::EndlessFrameAfterLogin => {
            let length = format!("content-length: {HUGE_BYTES}");
            [500, 200].map(|status| open().send(head(status, &length)).repeat(" ")).into()
        }
        Attack::FloodAfterLogin => {
            let chunk = format!("1000\r\n{}\r\n", " ".repeat(0x1000));
            let start = |status| open().send(head(status, "transfer-encoding: chunked"));
            [500, 200].map(|status| start(status).repeat(&chunk)).into()
        }
        _ => attack.build_generic(open(), respond("{}").as_bytes()),
    }
}

fn encode_info(more: &str) -> String {
    let known = r#""version":"2.11.0","proto":1,"headers":true,"max_payload":1048576"#;
    format!("INFO {{{known},\"jetstream\":true{more}}}\r\n")
}

pub(super) fn build_nats(attack: Attack) -> Vec<Script> {
    let greet = |more: &str| Script::new().send(encode_info(more));
    let log_in = || greet("").receive_until("PING\r\n").send("PONG\r\nPONG\r\n").receive();
    let message = |body: &str| format!("MSG _INBOX.old.1 1 {}\r\n{body}\r\n", body.len());
    match attack {
        Attack::EndlessFrame => vec![Script::new().send("INFO {\"server_id\":\"").repeat("a")],
        Attack::DeepNesting => {
            DEPTHS.map(|depth| greet(&format!(",\"a\":{}", nest_json(depth)))).into()
        }
        Attack::PreLoginFlood => {
            vec![greet("").repeat(encode_info("")), greet("").repeat("PING\r\n")]
        }
        Attack::ReplayedAnswer => vec![log_in().replay(message(r#"{"stream":"a","seq":1}"#))],
        Attack::WrongCertificate => vec![greet(",\"tls_required\":true").offer_tls()],
        Attack::EndlessFrameAfterLogin => vec![
            log_in().send(format!("MSG a 1 {HUGE_BYTES}\r\n")).repeat("a"),
            log_in().send("-ERR '").repeat("a"),
        ],
        Attack::FloodAfterLogin => {
            vec![log_in().repeat(message(&"a".repeat(4_000))), log_in().repeat("PING\r\n")]
        }
        _ => attack.build_generic(Script::new(), encode_info("").as_bytes()),
    }
}

/// Answers each command of a pipeline with `OK`.
fn accept_commands(pipeline: &[u8]) -> Vec<u8> {
    let lines = pipeline.split(|byte| *byte == b'\n');
    b"+OK\r\n".repeat(lines.filter(|line| line.starts_with(b"*")).count())
}

pub(super) fn build_resp(attack: Attack) -> Vec<Script> {
    let open = || Script::new().receive();
    let log_in = || open().answer(accept_commands).receive();
    let never_end = |start: Script| {
        vec![
            start.clone().send(format!("${HUGE_BYTES}\r\n")).repeat("a"),
            start.clone().send(format!("*{HUGE_BYTES}\r\n")).repeat(":1\r\n"),
            start.send("+").repeat("a"),
        ]
    };
    let push = format!(">2\r\n+note\r\n+{}\r\n", "a".repeat(1_000));
    match attack {
        Attack::EndlessFrame => never_end(open()),
        Attack::DeepNesting => {
            DEPTHS.map(|depth| open().send("*1\r\n".repeat(depth) + ":1\r\n")).into()
        }
        Attack::PreLoginFlood => vec![open().repeat(push)],
        Attack::ReplayedAnswer => vec![log_in().replay("*1\r\n$3\r\n1-1\r\n")],
        Attack::EndlessFrameAfterLogin => never_end(log_in()),
        Attack::FloodAfterLogin => vec![log_in().repeat(push), log_in().repeat("+OK\r\n")],
        _ => attack.build_generic(open(), b"%1\r\n$6\r\nserver\r\n$5\r\nredis\r\n"),
    }
}
