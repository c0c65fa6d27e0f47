//! Foreign texts can neither forge a line nor command a terminal.

use rustix::process::Signal;

use crate::harness::{Home, eventually};

const HOSTILE: &str = "x\nforged\r\u{1b}[2J\u{9b}\u{7f}\u{202e}\u{2028}";

#[track_caller]
fn assert_harmless(text: &str) {
    assert!(text.contains("x\\nforged"), "{text:?}");
    assert!(text.chars().all(|c| c.is_ascii_graphic() || " \n".contains(c)), "{text:?}");
}

#[cfg(feature = "postgres")]
#[test]
fn a_servers_error_stays_on_its_line() {
    use std::io::{Read, Write};

    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bound");
    let url = format!("postgres://u@{}/a", listener.local_addr().expect("bound"));
    std::thread::spawn(move || {
        let fields = format!("SFATAL\0C28000\0M{HOSTILE}\0\0");
        let length = u32::try_from(fields.len() + 4).expect("short").to_be_bytes();
        for mut socket in listener.incoming().map_while(Result::ok) {
            let _ = socket.read(&mut [0; 4096]);
            let _ = socket.write_all(&[b"E", &length[..], fields.as_bytes()].concat());
        }
    });
    let home = Home::new();
    home.write("postrider.toml", format!("[source]\nkind = 'postgres-feed'\nurl = '{url}'"));
    assert_harmless(&home.postrider(&["status"]).expect(3).err);
}

/// The warning about a consumer without a sink holds the name of the configuration file.
#[test]
fn log_lines_and_json_have_no_raw_control_characters() {
    let home = Home::with_outbox();
    home.append(&[("a", "Placed")]);
    let start = |sink: &str, format: &str| {
        let config = format!(
            "admin.listen = 'off'\nlog.format = '{format}'\n[source]\nkind = 'sqlite'\n\
             url = 'app.db'\n[[sink]]\nkind = 'jsonl'\npath = '{sink}'\nname = '{sink}'"
        );
        home.write(HOSTILE, config);
        home.start(&["run", "--config", HOSTILE])
    };
    let first = start("old", "text");
    eventually("a delivery", || home.path("old").metadata().ok().filter(|file| file.len() > 0));
    first.send_signal(Signal::TERM);
    assert_eq!(first.wait_for_exit(), Some(0));
    for format in ["text", "json"] {
        assert_harmless(&start("new", format).wait_for_line("is not a sink in"));
    }
    let status = home.postrider(&["status", "--json", "--config", HOSTILE]).expect(0);
    assert_harmless(&status.out);
    let warnings = status.json()["warnings"].as_array().expect("a list").clone();
    assert!(warnings.iter().filter_map(|text| text.as_str()).any(|text| text.contains(HOSTILE)));
}
