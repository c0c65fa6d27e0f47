//! Scripts for PostgreSQL, SQL Server and MySQL.
//!
//! Invariant: a peer accepts any login, and knows no SQL.

use super::attack::{Attack, HUGE_BYTES, encode_length};
use super::script::{Framing, Script, Step};

fn encode_message(tag: u8, body: &[u8]) -> Vec<u8> {
    [&[tag][..], &encode_length(4 + body.len()), body].concat()
}

/// Each parameter has a new name, so a client that keeps them grows.
fn encode_parameter(number: u64) -> Vec<u8> {
    encode_message(b'S', format!("p{number}\0{}\0", "a".repeat(4_000)).as_bytes())
}

pub(super) fn build_postgres(attack: Attack) -> Vec<Script> {
    let open = || Script::new().receive();
    let accepted = encode_message(b'R', &[0; 4]);
    let ready = encode_message(b'Z', b"I");
    let version = encode_message(b'S', b"server_version\x0015.0\0");
    let greeting = [&accepted[..], &version, &encode_message(b'K', &[0; 8]), &ready].concat();
    let log_in = || open().send(&greeting).receive();
    let notice = format!("SNOTICE\0C00000\0M{}\0\0", "a".repeat(1_000));
    let notice = encode_message(b'N', notice.as_bytes());
    // One column of type text.
    let column = b"\0\x01a\0\0\0\0\0\0\0\0\0\0\x19\xff\xff\xff\xff\xff\xff\0\0";
    let start_rows = || log_in().send(encode_message(b'T', column));
    let row = |bytes: usize| {
        encode_message(b'D', &[&[0, 1][..], &encode_length(bytes), &vec![b'a'; bytes]].concat())
    };
    let never_end =
        |start: Script, tag| start.send([tag]).send(HUGE_BYTES.to_be_bytes()).repeat("a");
    match attack {
        Attack::EndlessFrame => vec![never_end(open(), b'R'), never_end(open(), b'E')],
        // Each statement has a parameter of an unknown type, also the one that looks types up.
        Attack::DeepNesting => {
            let parsed = encode_message(b'1', &[]);
            let parameter = encode_message(b't', &[0, 1, 1, 0, 0, 0]);
            let answer = [parsed, parameter, encode_message(b'n', &[]), ready.clone()].concat();
            let mut unknown = *column;
            unknown[10] = 1;
            let start = log_in().send([encode_message(b'T', &unknown), ready].concat());
            vec![start.push(Step::AnswerEach(answer))]
        }
        Attack::PreLoginFlood => vec![
            open().send(&accepted).repeat(notice),
            open().send(&accepted).generate(encode_parameter),
        ],
        Attack::ReplayedAnswer => {
            let done = encode_message(b'C', b"SELECT 1\0");
            vec![log_in().replay([encode_message(b'T', column), row(1), done, ready].concat())]
        }
        Attack::WrongCertificate => vec![open().send("S").offer_tls()],
        Attack::EndlessFrameAfterLogin => {
            vec![never_end(start_rows(), b'D'), never_end(log_in(), b'N')]
        }
        Attack::FloodAfterLogin => vec![
            start_rows().repeat(row(4_000)),
            start_rows().repeat(row(0)),
            log_in().generate(encode_parameter),
            log_in().repeat(notice),
        ],
        _ => attack.build_generic(open(), &greeting),
    }
}

/// The status of a TDS packet: whether it ends its message.
const MORE: u8 = 0;
const LAST: u8 = 1;
const DONE: [u8; 13] = [0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

fn encode_packet(status: u8, body: &[u8]) -> Vec<u8> {
    let [_, _, high, low] = encode_length(8 + body.len());
    [&[4, status, high, low, 0, 0, 0, 0], body].concat()
}

/// Encodes the answer to a prelogin: a version, and whether encryption is on (1) or missing (2).
fn encode_prelogin(encryption: u8) -> Vec<u8> {
    encode_packet(LAST, &[0, 0, 11, 0, 6, 1, 0, 17, 0, 1, 0xff, 16, 0, 0, 0, 0, 0, encryption])
}

pub(super) fn build_tds(attack: Attack) -> Vec<Script> {
    let open = || Script::new().receive();
    let greet = || open().send(encode_prelogin(2)).receive();
    let accepted = [0xad, 10, 0, 1, 0x74, 0, 0, 4, 0, 16, 0, 0, 0];
    let done = encode_packet(LAST, &DONE);
    // The first request after the login sets the session up.
    let log_in = || {
        let welcome = encode_packet(LAST, &[accepted, DONE].concat());
        greet().send(welcome).receive().send(&done).receive()
    };
    let info = [0xab, 14, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1, 0, 0, 0];
    let infos = encode_packet(MORE, &info.repeat(200));
    // Columns of type varbinary(max).
    let start_rows = |columns: u8| {
        let column = [0, 0, 0, 0, 1, 0, 0xa5, 0xff, 0xff, 0];
        let token = [vec![0x81, columns, 0], column.repeat(columns.into())].concat();
        log_in().send(encode_packet(MORE, &token))
    };
    // A row whose value has an unknown length and comes in chunks.
    let row = [0xd1, 0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff];
    let chunk = [&4_000_u32.to_le_bytes()[..], &[b'a'; 4_000]].concat();
    match attack {
        Attack::EndlessFrame => vec![open().repeat(encode_packet(MORE, &[0; 4_000]))],
        Attack::PreLoginFlood => vec![greet().repeat(infos)],
        Attack::ReplayedAnswer => vec![log_in().replay(&done)],
        Attack::WrongCertificate => {
            vec![open().send(encode_prelogin(1)).push(Step::Tls(Framing::Tds))]
        }
        Attack::EndlessFrameAfterLogin => {
            vec![start_rows(1).send(encode_packet(MORE, &row)).repeat(encode_packet(MORE, &chunk))]
        }
        Attack::FloodAfterLogin => vec![
            // A bitmap says that all 16 values are null: three bytes become a whole row.
            start_rows(16).repeat(encode_packet(MORE, &[0xd2, 0xff, 0xff].repeat(1_000))),
        ],
        _ => attack.build_generic(open(), &encode_prelogin(2)),
    }
}

/// A packet of this size is continued by the next one.
const FULL_MYSQL_PACKET: usize = 0xff_ffff;
const MYSQL_OK: [u8; 7] = [0, 0, 0, 2, 0, 0, 0];

fn encode_mysql_packet(sequence: u64, body: &[u8]) -> Vec<u8> {
    let [_, high, middle, low] = encode_length(body.len());
    [&[low, middle, high, sequence.to_le_bytes()[0]], body].concat()
}

pub(super) fn build_mysql(attack: Attack) -> Vec<Script> {
    // It offers protocol 4.1, TLS, several results and login plugins.
    let capabilities = b"\x0f\xaa\xff\x02\0\x0f\0\x15\0\0\0\0\0\0\0\0\0\0";
    let start = b"\x0a8.0.33\0\x01\0\0\0aaaaaaaa\0";
    let greeting = [&start[..], capabilities, b"aaaaaaaaaaaa\0mysql_native_password\0"].concat();
    let greeting = encode_mysql_packet(0, &greeting);
    let greet = || Script::new().send(&greeting);
    let log_in = || greet().receive().send(encode_mysql_packet(2, &MYSQL_OK)).receive();
    // Sequence numbers wrap after 256 packets.
    let flood = |start: Script, first: u64, body: &[u8]| {
        let packets = (first..first + 256).flat_map(|number| encode_mysql_packet(number, body));
        start.repeat(Vec::from_iter(packets))
    };
    // One column of type text.
    let column = b"\x03def\0\0\0\x01a\0\x0c\xff\0\xff\xff\0\0\xfd\0\0\0\0\0";
    let start_rows = || {
        let columns = [encode_mysql_packet(1, &[1]), encode_mysql_packet(2, column)].concat();
        log_in().send(columns).send(encode_mysql_packet(3, &[0xfe, 0, 0, 2, 0]))
    };
    match attack {
        Attack::EndlessFrame => {
            vec![Script::new().generate(|n| encode_mysql_packet(n, &vec![10; FULL_MYSQL_PACKET]))]
        }
        // The server asks again and again for another way to log in.
        Attack::PreLoginFlood => {
            vec![flood(greet().receive(), 2, b"\xfemysql_native_password\0aaaaaaaaaaaaaaaaaaaa\0")]
        }
        Attack::ReplayedAnswer => vec![log_in().replay(encode_mysql_packet(1, &MYSQL_OK))],
        Attack::WrongCertificate => vec![greet().push(Step::Tls(Framing::MySql))],
        Attack::EndlessFrameAfterLogin => {
            vec![start_rows().generate(|n| encode_mysql_packet(4 + n, &vec![1; FULL_MYSQL_PACKET]))]
        }
        Attack::FloodAfterLogin => vec![
            flood(start_rows(), 4, &[&[0xfc, 0xa0, 0x0f][..], &[b'a'; 4_000]].concat()),
            flood(start_rows(), 4, &[0]),
        ],
        _ => attack.build_generic(Script::new(), &greeting),
    }
}
