//! `serve`, and `[serve]` beside a relay, read by other people's clients and the guide's programs.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use postrider_servers::cache_folder;
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{Home, RunningProcess, eventually, parse_address, send_http, send_http_with};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";
const GO_READER: &str = include_str!("../../../../samples/consumers/feed/reader.go");
const JAVASCRIPT_READER: &str = include_str!("../../../../samples/consumers/feed/reader.cjs");
const PYTHON_READER: &str = include_str!("../../../../samples/consumers/feed/reader.py");
const SHELL_READER: &str = include_str!("../../../../samples/consumers/feed/reader.sh");

fn configure(home: &Home, more: &str) {
    let config = format!(
        "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = '127.0.0.1:0'\n\
         [serve]\nlisten = '127.0.0.1:0'\n\
         [[serve.reader]]\nname = 'billing'\ntoken = '{TOKEN}'\n{more}"
    );
    home.write("postrider.toml", config);
}

fn start(home: &Home, command: &str) -> (RunningProcess, SocketAddr) {
    let server = home.start(&[command]);
    let address = parse_address(&server.wait_for_line("feed at"));
    (server, address)
}

fn send_request(address: SocketAddr, request: &str) -> (u16, String) {
    send_http_with(
        address,
        request,
        &format!("host: {address}\r\nauthorization: Bearer {TOKEN}"),
        "",
    )
}

/// Appends events over ten keys, and returns them as the readers print them.
fn append(home: &Home, numbers: std::ops::Range<u32>) -> Vec<String> {
    let events: Vec<_> = numbers.map(|n| (format!("key-{}", n % 10), format!("T{n}"))).collect();
    home.append(&events.iter().map(|(key, kind)| (&**key, &**kind)).collect::<Vec<_>>());
    events.iter().map(|(key, kind)| format!("{key} {kind}")).collect()
}

fn group_by_key<'a>(lines: impl IntoIterator<Item = &'a str>) -> BTreeMap<&'a str, Vec<&'a str>> {
    let mut keys = BTreeMap::<_, Vec<_>>::new();
    for (key, kind) in lines.into_iter().filter_map(|line| line.split_once(' ')) {
        keys.entry(key).or_default().push(kind);
    }
    keys
}

fn prepare_reader(home: &Home, address: SocketAddr, line: &str) -> Command {
    let clients = cache_folder("feed-readers");
    assert!(clients.join("python").is_dir(), "run cargo xtask services install");
    let mut command = Command::new("bash");
    command.args(["-c", &format!("exec {line}")]).current_dir(home.path(""));
    command.env("FEED_URL", format!("http://{address}/feed")).env("FEED_TOKEN", TOKEN);
    command.env("PYTHON", clients.join("python/bin/python3")).env("no_proxy", "127.0.0.1");
    command.env("NODE_PATH", clients.join("node_modules"));
    command
}

#[test]
#[ignore = "needs: node"]
fn the_clients_of_pypi_read_every_event_in_order_across_a_raise() {
    let home = Home::with_outbox();
    configure(&home, "");
    let (_server, address) = start(&home, "serve");
    let mut expected = append(&home, 0..60);
    home.postrider(&["partitions", "raise", "16", "--yes"]).expect(0);
    expected.extend(append(&home, 60..120));
    home.write("clients.py", include_str!("../readers/clients.py"));
    let mut reader = prepare_reader(&home, address, "$PYTHON clients.py");
    let output = reader.env("FEED_COUNT", "120").output().expect("Python starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let results: [Vec<String>; 4] = serde_json::from_slice(&output.stdout).expect("four lists");
    for seen in &results {
        let group = |lines: &[String]| format!("{:?}", group_by_key(lines.iter().map(|a| &**a)));
        assert_eq!(group(seen), group(&expected));
    }
}

/// Runs a program of the guide twice. The second run must continue where the first one stopped,
/// although the events that its filter hid were pruned meanwhile.
fn run_guide(program: &str, file: &str, build: Option<&str>, line: &str) {
    let home = Home::with_outbox();
    configure(&home, "key_prefixes = 'key-'\nkeep_cursor = false\n");
    let config = home.read_lines("postrider.toml");
    let config = config.replace("[serve]\n", "[serve]\nheartbeat_interval = '1s'\n");
    home.write("postrider.toml", config);
    let (_server, address) = start(&home, "serve");
    home.write(file, program);
    if let Some(build) = build {
        assert!(prepare_reader(&home, address, build).status().expect("bash starts").success());
    }
    let wait_for_cursor = |other_than: &str| {
        eventually("the reader has stored a new cursor after the last event", || {
            let cursor = std::fs::read_to_string(home.path("cursor")).ok()?;
            let rest =
                send_request(address, &format!("GET /feed/cloudevents?lastEventId={cursor}"));
            (rest.1 == "[]\n" && cursor != other_than).then_some(cursor)
        })
    };
    let mut expected = Vec::new();
    for run in 0..2 {
        let reader =
            RunningProcess::spawn(prepare_reader(&home, address, &format!("{line} >> out")));
        let mut cursor = String::new();
        for first in [run * 20, run * 20 + 10] {
            expected.extend(append(&home, first..first + 10));
            cursor = wait_for_cursor("");
        }
        if run == 0 {
            home.append(&[("hidden", "T"); 3]);
            wait_for_cursor(&cursor);
            drop(reader);
            home.postrider(&["prune", "--keep", "0s"]).expect(0);
            let request = format!("GET /feed/cloudevents?lastEventId={cursor}");
            eventually("the last event's cursor is gone", || {
                (send_request(address, &request).0 == 410).then_some(())
            });
        }
    }
    assert_eq!(home.read_lines("out").lines().collect::<Vec<_>>(), expected);
}

/// Starts a proxy that answers its first request with 502, and passes the second one on.
fn start_failing_proxy(upstream: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let address = listener.local_addr().expect("bound");
    std::thread::spawn(move || -> std::io::Result<u64> {
        let mut refused = listener.accept()?.0;
        BufReader::new(&refused).lines().map_while(Result::ok).find(String::is_empty);
        refused.write_all(b"HTTP/1.1 502 Bad Gateway\r\nconnection: close\r\n\r\n")?;
        drop(refused);
        // A client may open a connection that it never uses.
        let (mut client, head) = loop {
            let client = listener.accept()?.0;
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            if !head.is_empty() {
                break (client, head.join("\r\n"));
            }
        };
        let mut server = TcpStream::connect(upstream)?;
        write!(server, "{}\r\n\r\n", head.replace(&address.to_string(), &upstream.to_string()))?;
        std::io::copy(&mut server, &mut client)
    });
    address
}

#[test]
#[ignore = "slow, needs: node"]
fn the_guides_reader_in_javascript_reconnects_after_a_proxys_502() {
    let home = Home::with_outbox();
    configure(&home, "");
    let (_server, address) = start(&home, "serve");
    home.write("reader.cjs", JAVASCRIPT_READER);
    let expected = append(&home, 0..1);
    let reader = prepare_reader(&home, start_failing_proxy(address), "node reader.cjs");
    assert_eq!([RunningProcess::spawn(reader).wait_for_line("key-")], *expected);
}

#[test]
#[ignore = "needs: node"]
fn the_guides_reader_in_python_continues_where_it_stopped() {
    run_guide(PYTHON_READER, "reader.py", None, "$PYTHON reader.py");
}

#[test]
#[ignore = "needs: node"]
fn the_guides_reader_in_javascript_continues_where_it_stopped() {
    run_guide(JAVASCRIPT_READER, "reader.cjs", None, "node reader.cjs");
}

#[test]
#[ignore = "slow, needs: go, node"]
fn the_guides_reader_in_go_continues_where_it_stopped() {
    let build = "env CGO_ENABLED=0 GOCACHE=\"$NODE_PATH/../go\" go build -o reader reader.go";
    run_guide(GO_READER, "reader.go", Some(build), "./reader");
}

#[test]
#[ignore = "needs: node"]
fn the_guides_reader_in_the_shell_continues_where_it_stopped() {
    run_guide(SHELL_READER, "reader.sh", None, "bash reader.sh");
}

#[test]
fn a_relay_serves_beside_its_sinks_and_knows_the_kept_cursor() {
    let home = Home::with_outbox();
    configure(&home, "[[sink]]\nkind = 'jsonl'\npath = 'out.jsonl'\n");
    let (relay, address) = start(&home, "run");
    append(&home, 0..3);
    eventually("the sink has all", || {
        (home.read_lines("out.jsonl").lines().count() == 3).then_some(())
    });
    let batch: Vec<Value> =
        serde_json::from_str(&send_request(address, "GET /feed/cloudevents").1).expect("JSON");
    assert_eq!(batch.len(), 3);
    let status = home.postrider(&["status"]).expect(0).out;
    assert!(status.contains("feed:billing") && !status.contains("is not a sink"), "{status}");

    let config = home.read_lines("postrider.toml");
    home.write("postrider.toml", config.replace(TOKEN, &TOKEN.to_uppercase()));
    relay.send_signal(Signal::HUP);
    assert!(relay.wait_for_line("restart").contains("serve"));
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[test]
fn serve_has_probes_and_the_pages_metrics_and_ends_its_streams_at_sigterm() {
    let home = Home::with_outbox();
    configure(&home, "");
    let (server, address) = start(&home, "serve");
    let seen = server.output();
    let admin =
        parse_address(seen.lines().find(|line| line.contains("metrics and")).expect("a line"));
    append(&home, 0..2);
    assert_eq!(send_http(admin, "GET /readyz", "").0, 200);
    assert_eq!(send_http(address, "GET /feed", "").0, 401);
    assert_eq!(send_http(address, "GET /metrics", "").0, 404);
    std::thread::scope(|scope| {
        let stream = scope.spawn(|| send_request(address, "GET /feed/sse"));
        for sample in [
            "postrider_serve_events_total{reader=\"billing\"} 2",
            "postrider_serve_open_requests{reader=\"billing\"} 1",
            "postrider_serve_requests_total{reader=\"(unknown)\",result=\"no_token\"} 1",
        ] {
            eventually(sample, || {
                send_http(admin, "GET /metrics", "").1.contains(sample).then_some(())
            });
            let name = sample.split('{').next().expect("a name");
            assert!(include_str!("../../../../docs/reference/metrics.md").contains(name));
        }
        server.send_signal(Signal::TERM);
        // The last chunk of a complete answer is empty.
        assert!(stream.join().expect("an answer").1.ends_with("\r\n0\r\n\r\n"));
    });
    assert!(!server.output().contains(TOKEN));
    assert_eq!(server.wait_for_exit(), Some(0));
}

#[cfg(feature = "default")]
#[test]
#[ignore = "needs: node, tools"]
fn with_a_certificate_the_feed_is_served_over_https_only() {
    let home = Home::with_outbox();
    crate::tls_listener::make_certificates(&home);
    configure(&home, "");
    let config = home.read_lines("postrider.toml");
    let use_key = |key: &str| {
        let keys = format!("[serve]\ncertificate_file = 'private.pem'\nkey_file = '{key}'\n");
        home.write("postrider.toml", config.replace("[serve]\n", &keys));
    };
    use_key("system.key");
    let refused = home.postrider(&["serve"]).expect_stderr(&["serve.certificate_file", "key_file"]);
    assert_ne!(refused.code, Some(0));

    use_key("private.key");
    append(&home, 0..3);
    let server = home.start(&["serve"]);
    let address = parse_address(&server.wait_for_line("feed at https://").replace("https", "http"));
    let fetch = |scheme: &str| {
        let line = format!(
            "curl --silent --fail --cacert private-ca.pem --oauth2-bearer $FEED_TOKEN \
             {scheme}://{address}/feed/cloudevents"
        );
        prepare_reader(&home, address, &line).output().expect("curl starts")
    };
    let batch: Vec<Value> = serde_json::from_slice(&fetch("https").stdout).expect("a batch");
    assert_eq!(batch.len(), 3);
    assert!(!fetch("http").status.success());
}

#[test]
fn a_configuration_that_would_expose_or_lose_events_is_refused_at_its_line() {
    let home = Home::with_outbox();
    let reader = format!("[[serve.reader]]\nname = 'a'\ntoken = '{TOKEN}'\n");
    for (text, parts) in [
        (String::new(), ["serve: is missing", "[[serve.reader]]"]),
        ("[serve]".to_owned(), ["2:2: serve.open", "nobody can read the feed"]),
        (format!("[serve]\nlisten = '0.0.0.0:1'\n{reader}"), ["3:10: serve.listen", "allow_plain"]),
        (format!("{reader}topics = ' , '"), ["5:10: serve.reader[0].topics", "is empty"]),
        (format!("{reader}topic = 'a'"), ["serve.reader[0].topic", "topics"]),
        (format!("{reader}{}", reader.replace("'a'", "'b'")), ["serve.reader[1].token", "same"]),
        ("[serve.reader]".to_owned(), ["serve.reader", "[[serve.reader]]"]),
        (
            format!("{reader}[[sink]]\nkind = 'jsonl'\npath = 'a'\nname = 'feed:a'"),
            ["sink[0].name", "rename the reader"],
        ),
    ] {
        home.write(
            "postrider.toml",
            format!("source = {{ kind = 'sqlite', url = 'app.db' }}\n{text}"),
        );
        assert!(!home.postrider(&["serve"]).expect(2).expect_stderr(&parts).err.contains(TOKEN));
    }
    configure(&home, "");
    home.postrider(&["config", "check"]).expect(0);
    home.postrider(&["run"]).expect(2).expect_stderr(&["postrider serve"]);
}

#[test]
fn a_sink_may_be_named_like_a_reader_unless_one_keeps_its_cursor_under_that_name() {
    let home = Home::with_outbox();
    let sink = |name| format!("[[sink]]\nkind = 'jsonl'\npath = 'a'\nname = '{name}'\n");
    let head = "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = 'off'\n";
    let reader = format!("[[serve.reader]]\nname = 'a'\ntoken = '{TOKEN}'\n");
    let serve = format!("[serve]\nlisten = '127.0.0.1:0'\n{reader}");
    home.write("postrider.toml", format!("{head}{}{serve}", sink("feed:b")));
    let relay = home.start(&["run"]);
    relay.wait_for_line("relay_started");
    // The file no longer has the reader, but the running relay does.
    home.write("postrider.toml", format!("{head}{}", sink("feed:a")));
    home.postrider(&["config", "check"]).expect(0);
    relay.send_signal(Signal::HUP);
    relay.wait_for_line("keeps its cursor under this name");
}
