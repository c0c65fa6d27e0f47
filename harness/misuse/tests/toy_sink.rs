//! The toy sink of `harness/toy-sink.patch`: a new kind is a folder, two rows and its features.
#![cfg(test)]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const APPLY: &str = "git apply --unidiff-zero harness/toy-sink.patch";

fn run_shell(folder: impl AsRef<Path>, script: &str, argument: &Path) -> String {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script, "sh"]).arg(argument).current_dir(folder);
    let output = shell.output().expect("a shell");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).expect("a text")
}

/// Starts a collector of traces, which passes on the body of each request.
fn start_collector() -> (SocketAddr, mpsc::Receiver<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let address = listener.local_addr().expect("bound");
    let (sender, bodies) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let mut reader = BufReader::new(stream);
            let lines = (&mut reader).lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\n");
            let head = head.to_ascii_lowercase();
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |text| text.parse().expect("a length"))];
            if reader.read_exact(&mut body).is_ok() {
                let _ = sender.send(body);
            }
            let _ = reader.get_mut().write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n");
        }
    });
    (address, bodies)
}

#[test]
fn outside_its_folder_it_adds_two_rows_and_its_features() {
    let table = run_shell(ROOT, &format!("{APPLY} --check --numstat"), Path::new(""));
    let rows: Vec<_> = table.lines().filter(|row| !row.contains("crates/sinks/toy/")).collect();
    let expected = [
        "1\t0\tcrates/runtime/kinds/src/lib.rs",
        "1\t0\tcrates/runtime/kinds/src/absent.rs",
        "2\t0\tcrates/runtime/kinds/Cargo.toml",
        "1\t0\tcrates/cli/Cargo.toml",
    ];
    assert_eq!(rows, expected);
}

#[test]
#[ignore = "slow"]
fn the_binary_then_configures_checks_and_traces_it() {
    let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join("toy");
    // The copy keeps the files' times, so that the next run builds little.
    let build = format!(
        r#"rm -rf "$1/copy"; mkdir -p "$1/copy"
        git ls-files -z --cached --others --exclude-standard |
            tar --null --ignore-failed-read -T - -cf - | tar -C "$1/copy" -xf -
        cd "$1/copy"; git init -q; {APPLY}
        cargo build --offline --target-dir "$1" --profile demo --package postrider-cli \
            --no-default-features --features otlp,sqlite,toy"#
    );
    run_shell(ROOT, &build, &home);

    let folder = tempfile::tempdir().expect("a folder");
    let run = |script| run_shell(&folder, script, &home.join("demo/postrider"));
    let refusal = run(r#""$1" config new app.db toy://token@attic 2>&1 || true"#);
    assert!(refusal.contains("may hold a secret"), "{refusal}");
    run(r#""$1" config new app.db toy://attic"#);
    let file = folder.path().join("postrider.toml");
    let config = std::fs::read_to_string(&file).expect("read");
    let sink = "kind = \"toy\"\nbin = \"toy://attic\"\ndelay = \"200ms\"\nname = \"toy\"\n";
    assert!(config.ends_with(sink), "{config}");

    let (collector, traces) = start_collector();
    let config = format!(
        "{config}[admin]\nlisten = 'off'\n\
         [trace]\notlp = 'http://{collector}/v1/traces'\nbroker_as_system = true"
    );
    std::fs::write(file, config).expect("written");
    assert!(run(r#""$1" init; "$1" doctor"#).contains("warning toy.slow (sink toy)"));
    assert!(run(r#""$1" explain toy.slow"#).contains("lower `delay`"));

    let database = rusqlite::Connection::open(folder.path().join("app.db")).expect("open");
    let append = r#"INSERT INTO postrider_append (key, topic, type, content_type, payload, headers)
        VALUES ('k', 't', 'y', 'application/json', '{}',
            '{"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"}')"#;
    database.execute_batch(append).expect("appended");
    run(r#""$1" run & trap "kill $!" EXIT
        for try in $(seq 60); do
            "$1" status --json | grep '"published": 1' && exit
            sleep 1
        done
        exit 1"#);
    let spans = traces.recv_timeout(Duration::from_secs(30)).expect("a span is exported");
    assert!(String::from_utf8_lossy(&spans).contains("toy_broker"));
}
