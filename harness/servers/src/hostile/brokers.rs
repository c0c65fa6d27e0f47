//! Scripts for the brokers' binary protocols: both AMQPs, RabbitMQ's streams and Kafka.
//!
//! Invariant: a peer accepts any login.

use super::attack::{Attack, DEPTHS, HUGE_BYTES, encode_length};
use super::script::Script;

fn prefix_length(body: &[u8]) -> Vec<u8> {
    [&encode_length(body.len()), body].concat()
}

fn encode_frame091(kind: u8, channel: u8, body: &[u8]) -> Vec<u8> {
    [&[kind, 0, channel][..], &prefix_length(body), &[0xce]].concat()
}

fn encode_method(channel: u8, class: u8, method: u8, arguments: &[u8]) -> Vec<u8> {
    encode_frame091(1, channel, &[&[0, class, 0, method], arguments].concat())
}

/// Encodes Connection.Start with server properties that are nested `depth` deep.
fn encode_start(depth: usize) -> Vec<u8> {
    let mut table = Vec::new();
    for below in (0..depth).rev() {
        table.extend_from_slice(b"\x01aF");
        table.extend_from_slice(&encode_length(7 * below));
    }
    let fields = [&table[..], b"PLAIN", b"en_US"].map(prefix_length).concat();
    encode_method(0, 10, 10, &[vec![0, 9], fields].concat())
}

pub(super) fn build_amqp091(attack: Attack) -> Vec<Script> {
    let open = || Script::new().receive();
    // Start, Tune, Open-Ok, and Open-Ok for the first channel.
    let log_in = || {
        let tune = encode_method(0, 10, 30, &[7, 0xff, 0, 2, 0, 0, 0, 60]);
        let tuned = open().send(encode_start(0)).receive().send(tune);
        let opened = tuned.receive_until([0, 10, 0, 40]).send(encode_method(0, 10, 41, &[0]));
        opened.receive_until([0, 20, 0, 10]).send(encode_method(1, 20, 11, &[0; 4]))
    };
    let never_end =
        |start: Script| start.send([1, 0, 0]).send(HUGE_BYTES.to_be_bytes()).repeat("a");
    // Basic.Return, and the header of its content.
    let start_return = |bytes: u64| {
        let header = [&[0, 60, 0, 0][..], &bytes.to_be_bytes(), &[0, 0]].concat();
        [encode_method(1, 60, 50, &[1, 56, 0, 0, 0]), encode_frame091(2, 1, &header)].concat()
    };
    let body = encode_frame091(3, 1, &[b'a'; 4_000]);
    let heartbeat = encode_frame091(8, 0, &[]);
    match attack {
        Attack::EndlessFrame => vec![never_end(open())],
        Attack::DeepNesting => DEPTHS.map(|depth| open().send(encode_start(depth))).into(),
        Attack::PreLoginFlood => vec![open().repeat(heartbeat), open().repeat(encode_start(0))],
        Attack::ReplayedAnswer => {
            vec![log_in().replay(encode_method(1, 60, 80, &[0, 0, 0, 0, 0, 0, 0, 1, 0]))]
        }
        Attack::EndlessFrameAfterLogin => {
            vec![log_in().send(start_return(HUGE_BYTES.into())).repeat(body), never_end(log_in())]
        }
        Attack::FloodAfterLogin => {
            vec![log_in().repeat([start_return(4_000), body].concat()), log_in().repeat(heartbeat)]
        }
        _ => attack.build_generic(open(), &encode_start(0)),
    }
}

const SASL_HEADER: &[u8] = b"AMQP\x03\x01\0\0";
const AMQP_HEADER: &[u8] = b"AMQP\0\x01\0\0";
const NULL: &[u8] = &[0x40];
const TRUE: &[u8] = &[0x41];
const FALSE: &[u8] = &[0x42];
const ZERO: &[u8] = &[0x43];
const ONE: &[u8] = &[0x52, 1];
const ATTACH: [u8; 3] = [0, 0x53, 0x12];

/// Encodes a frame of AMQP 1.0. The codes from 0x40 on belong to SASL.
fn encode_frame10(code: u8, fields: &[&[u8]], payload: &[u8]) -> Vec<u8> {
    let list = prefix_length(&[&encode_length(fields.len())[..], &fields.concat()].concat());
    let head = [2, u8::from(code >= 0x40), 0, 0, 0, 0x53, code, 0xd0];
    [&encode_length(12 + list.len() + payload.len())[..], &head, &list, payload].concat()
}

/// Encodes Open with a property that is nested `depth` deep.
fn encode_open(depth: usize) -> Vec<u8> {
    let mut entries = b"\0\0\0\x02\xa3\x01a".to_vec();
    for below in (0..depth).rev() {
        entries.push(0xd0);
        entries.extend_from_slice(&encode_length(5 + 9 * below));
        entries.extend_from_slice(&encode_length(1));
    }
    entries.extend(NULL);
    let properties = [vec![0xd1], prefix_length(&entries)].concat();
    let mut fields = [NULL; 10];
    fields[0] = b"\xa1\x01a";
    fields[9] = &properties;
    encode_frame10(0x10, &fields, &[])
}

/// Accepts the link whose name is the first field of `list`.
fn accept_link(list: &[u8], handle: &[u8], is_receiver: &[u8]) -> Vec<u8> {
    let at = if list.first() == Some(&0xc0) { 3 } else { 9 };
    let name = list.get(at + 1).and_then(|bytes| list.get(at..at + 2 + usize::from(*bytes)));
    let name = name.unwrap_or(NULL);
    let source = b"\0\x53\x28\x45";
    let target = b"\0\x53\x29\x45";
    let fields = [name, handle, is_receiver, NULL, NULL, source, target, NULL, NULL, ZERO];
    encode_frame10(0x12, &fields, &[])
}

pub(super) fn build_amqp10(attack: Attack) -> Vec<Script> {
    let open = || Script::new().receive();
    let mechanisms = encode_frame10(0x40, &[b"\xe0\x14\x02\xa3\x09ANONYMOUS\x07MSSBCBS"], &[]);
    let greeting = [SASL_HEADER, &mechanisms].concat();
    let pass_sasl = || {
        let outcome = encode_frame10(0x44, &[&[0x50, 0]], &[]);
        open().send(&greeting).receive().send(outcome).receive_until(AMQP_HEADER).send(AMQP_HEADER)
    };
    // Open, Begin, and both links over which the client hands in its token.
    let log_in = || {
        let window = &[0x70, 0x7f, 0, 0, 0];
        let begin = encode_frame10(0x11, &[&[0x60, 0, 0], ZERO, window, window], &[]);
        let begun = pass_sasl().send(encode_open(0)).receive_until([0, 0x53, 0x11]).send(begin);
        let sending = begun.receive_until(ATTACH).answer(|list| accept_link(list, ZERO, TRUE));
        sending.receive_until(ATTACH).answer(|list| accept_link(list, ONE, FALSE)).receive()
    };
    let never_end = |start: Script| start.send(HUGE_BYTES.to_be_bytes()).repeat([2, 0, 0, 0]);
    let transfer =
        |more| encode_frame10(0x14, &[ONE, ZERO, b"\xa0\x01a", ZERO, TRUE, more], &[0; 4_000]);
    let heartbeat = [0, 0, 0, 8, 2, 0, 0, 0];
    match attack {
        Attack::EndlessFrame => vec![never_end(open().send(SASL_HEADER))],
        Attack::DeepNesting => DEPTHS.map(|depth| pass_sasl().send(encode_open(depth))).into(),
        Attack::PreLoginFlood => {
            vec![open().send(SASL_HEADER).repeat(mechanisms), pass_sasl().repeat(heartbeat)]
        }
        Attack::ReplayedAnswer => {
            let accepted = [TRUE, ZERO, NULL, TRUE, b"\0\x53\x24\x45"];
            vec![log_in().replay(encode_frame10(0x15, &accepted, &[]))]
        }
        Attack::EndlessFrameAfterLogin => {
            vec![log_in().repeat(transfer(TRUE)), never_end(log_in())]
        }
        Attack::FloodAfterLogin => {
            vec![log_in().repeat(transfer(FALSE)), log_in().repeat(heartbeat)]
        }
        _ => attack.build_generic(open(), &greeting),
    }
}

pub(super) fn build_stream(attack: Attack) -> Vec<Script> {
    let open = || Script::new().receive();
    // A response with the code OK and an empty list.
    let accept =
        |key, request| prefix_length(&[0x80, key, 0, 1, 0, 0, 0, request, 0, 1, 0, 0, 0, 0]);
    // Properties, two steps of SASL, Tune and Open.
    let log_in = || {
        let tune = prefix_length(&[0, 0x14, 0, 1, 0, 0x10, 0, 0, 0, 0, 0, 60]);
        let greeted = open().send(accept(0x11, 1)).receive().send(accept(0x12, 2));
        let tuned = greeted.receive().send(accept(0x13, 3)).send(tune);
        tuned.receive_until([0, 0x15, 0, 1]).send(accept(0x15, 4)).receive()
    };
    let never_end =
        |start: Script, key| start.send(HUGE_BYTES.to_be_bytes()).send([0, key, 0, 1]).repeat("a");
    let confirm = prefix_length(&[0, 3, 0, 1, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1]);
    match attack {
        // A confirmation, and a delivered chunk.
        Attack::EndlessFrame => vec![never_end(open(), 3), never_end(open(), 8)],
        Attack::EndlessFrameAfterLogin => vec![never_end(log_in(), 3), never_end(log_in(), 8)],
        Attack::PreLoginFlood => vec![open().repeat(prefix_length(&[0, 0x17, 0, 1]))],
        Attack::ReplayedAnswer => vec![log_in().replay(accept(0x15, 4))],
        Attack::FloodAfterLogin => vec![log_in().repeat(confirm)],
        _ => attack.build_generic(open(), &accept(0x11, 1)),
    }
}

/// Answers version 3 of ApiVersions: Produce, Fetch, Metadata, ApiVersions and InitProducerId.
fn encode_versions(request: &[u8]) -> Vec<u8> {
    let correlation = request.get(8..12).unwrap_or(&[0, 0, 0, 1]);
    let versions = [(0, 7), (1, 4), (3, 4), (18, 3), (22, 1)];
    let versions = versions.map(|(key, newest)| [0, key, 0, 0, 0, newest, 0]);
    prefix_length(&[correlation, &[0, 0, 6], versions.as_flattened(), &[0; 5]].concat())
}

pub(super) fn build_kafka(attack: Attack) -> Vec<Script> {
    let open = || Script::new().receive();
    let log_in = || open().answer(encode_versions).receive();
    // The first size is just below the client library's default limit.
    let never_end = |start: Script| {
        [99_000_000, HUGE_BYTES].map(|bytes| start.clone().send(bytes.to_be_bytes()).repeat("a"))
    };
    let unrequested = prefix_length(&[0x7f; 4_000]);
    match attack {
        Attack::EndlessFrame => never_end(open()).into(),
        Attack::PreLoginFlood => vec![open().repeat(unrequested)],
        Attack::ReplayedAnswer => vec![log_in().replay(encode_versions(&[]))],
        Attack::EndlessFrameAfterLogin => never_end(log_in()).into(),
        Attack::FloodAfterLogin => vec![log_in().repeat(unrequested)],
        _ => attack.build_generic(open(), &encode_versions(&[])),
    }
}
