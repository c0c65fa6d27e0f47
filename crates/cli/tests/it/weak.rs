//! Weak settings are reported or refused, and files are private.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Command;
use std::sync::Arc;

use postrider_core::Sink;
use postrider_relay::SystemClock;
use postrider_sink_jsonl::{JsonLines, JsonlConfig};
use postrider_store_sqlite::{SqliteConfig, SqliteStore};

use crate::harness::{Home, ProcessOutput, eventually};

const SQLITE: &str = "kind = 'sqlite'\nurl = 'app.db'";
const JSONL: &str = "kind = 'jsonl'\npath = 'out.jsonl'";
const HOOK: &str =
    "kind = 'webhook'\nurl = 'https://h/?key={key}'\nsigning_keys = ['file:private']";
const KEY: &str = "whsec_hunter2Ahunter2Ahunter2Ahunter2A";

fn set_mode(home: &Home, name: &str, mode: u32) {
    std::fs::set_permissions(home.path(name), Permissions::from_mode(mode)).expect("set");
}

fn check(source: &str, sink: &str) -> ProcessOutput {
    let home = Home::new();
    for (name, mode) in [("private", 0o640), ("public", 0o644)] {
        home.write(name, KEY);
        set_mode(&home, name, mode);
    }
    home.write("postrider.toml", format!("[source]\n{source}\n[[sink]]\nfrom = 'now'\n{sink}"));
    let done = home.postrider(&["config", "check"]);
    assert!(!done.out.contains("hunter2") && !done.err.contains("hunter2"), "{source}\n{sink}");
    done
}

/// Asserts that there is exactly one finding with this start, or none if it is empty.
#[track_caller]
fn assert_advice(source: &str, sink: &str, start: &str) {
    let out = check(source, sink).expect(0).out;
    let found: Vec<_> = out.lines().filter_map(|line| line.strip_prefix("advice: ")).collect();
    assert_eq!(found.len(), usize::from(!start.is_empty()), "{source}\n{sink}\n{out}");
    assert!(found.iter().all(|text| text.starts_with(start)), "{start}: {out}");
}

#[test]
fn each_weak_setting_of_a_source_is_named() {
    for (keys, start) in [
        ("url = 'postgres://u@db/a'", ""),
        ("url = 'postgres://u@localhost/a?sslmode=disable'", ""),
        ("url = 'host=db sslcert=a sslkey=b'", ""),
        ("url = 'host=db sslmode=disable'\nallow_plain = true", "source.allow_plain: without TLS"),
        ("url = 'host=db sslmode=require'", "source.url: sslmode=require accepts any"),
        ("url = 'host=db sslmode=verify-ca'", "source.url: this sslmode accepts"),
        ("url = 'postgres://u:hunter2@db/a'", "source.url: the configuration file holds"),
        ("url = 'host=db password = hunter2'", "source.url: the configuration file holds"),
    ] {
        for kind in ["postgres-feed", "postgres-wal"] {
            assert_advice(&format!("kind = '{kind}'\n{keys}"), JSONL, start);
        }
    }
    let mirror = "kind = 'postgres-wal'\nurl = 'host=a'\nmirror_url = 'host=b sslmode=require'";
    assert_advice(mirror, JSONL, "source.mirror_url: sslmode=require");
    for (value, start) in [
        ("./private", ""),
        ("host=b", ""),
        ("./public", "source.mirrors.b: the file is open"),
        ("host=b sslmode=require", "source.mirrors.b: sslmode=require"),
        ("postgres://u:hunter2@b/a", "source.mirrors: the configuration file holds"),
    ] {
        let source = format!("kind = 'postgres-wal'\nurl = 'host=a'\nmirrors.b = '{value}'");
        assert_advice(&source, JSONL, start);
    }
    assert_advice(&SQLITE.replace("app.db", "public"), JSONL, "source.url: the file is open");
    if cfg!(feature = "sqlserver") {
        let url = "Server=db;User ID=u;Password=hunter2;TrustServerCertificate=true";
        let out = check(&format!("kind = 'sqlserver'\nurl = '{url}'"), JSONL).expect(0).out;
        assert!(out.contains("url: TrustServerCertificate") && out.contains("plain text"), "{out}");
    }
}

#[test]
fn each_weak_setting_of_a_sink_is_named() {
    let redis = "kind = 'redis'\nurl = 'rediss://h'\nclient_certificate_file = 'public'";
    for (sink, start) in [
        (format!("{HOOK}\nheaders.x-tenant = 'a'\nallow_plain = false"), ""),
        (format!("{HOOK}\nproxy = 'localhost:3128'"), ""),
        (format!("{HOOK}\nproxy = 'https://proxy'"), ""),
        (format!("{HOOK}\nproxy = 'http://proxy'\nallow_plain = true"), "sink[0].allow_plain"),
        (format!("{HOOK}\nheaders.Authorization = 'hunter2'"), "sink[0].headers: the config"),
        (HOOK.replace("file:private", KEY), "sink[0].signing_keys: the configuration file"),
        (HOOK.replace("private", "public"), "sink[0].signing_keys: the file is open"),
        (HOOK.replace("['file:private']", "[]\nunsigned = true"), "sink[0].unsigned"),
        (format!("{redis}\nclient_key_file = 'public'"), "sink[0].client_key_file: the file"),
        (JSONL.replace("out.jsonl", "public"), "sink[0].path: the file is open to all users"),
        (format!("{JSONL}\n[admin]\npublic_metrics = true"), "admin.public_metrics"),
    ] {
        assert_advice(SQLITE, &sink, start);
    }
}

#[test]
fn no_other_setting_takes_plain_text_to_another_host() {
    let bus = "kind = 'servicebus'\nentity = 'q'\nallow_plain = true\nconnection_string = \
               'Endpoint=sb://h;UseDevelopmentEmulator=true;SharedAccessKeyName=a;SharedAccessKey=";
    for (sink, says) in [
        (format!("{HOOK}\nproxy = 'http://u:hunter2@proxy'"), "proxy: plain text"),
        (format!("{HOOK}\nproxy = 'u:hunter2@proxy:3128'"), "proxy: plain text"),
        (format!("{HOOK}\nproxy = 'htps://proxy'"), "proxy has the scheme htps"),
        (format!("{bus}hunter2'"), "would send real tokens"),
    ] {
        check(SQLITE, &sink).expect(2).expect_stderr(&[says]);
    }
    let socket = "kind = 'postgres-feed'\nurl = 'host=/s hostaddr=10.0.0.1 sslmode=verify-full'";
    check(socket, JSONL).expect(2).expect_stderr(&["hostaddr"]);
    if cfg!(feature = "otlp") {
        let plain =
            format!("{JSONL}\n[trace]\nrelation = 'link'\notlp = 'http://localhost@collector/'");
        check(SQLITE, &plain).expect(2).expect_stderr(&["trace.otlp: plain text"]);
        assert_advice(SQLITE, &format!("{plain}\nallow_plain = true"), "trace.allow_plain");
        assert_advice(SQLITE, &plain.replace("http:", "https:"), "");
    }
}

#[test]
fn new_files_are_private_and_every_command_reports_one_that_is_not() {
    let home = Home::new();
    let config = format!("admin.listen = 'off'\n[source]\n{SQLITE}\n[[sink]]\n{JSONL}");
    home.write("postrider.toml", config);
    let relay = home.start_after("umask 022", &["run", "--init"]);
    relay.wait_for_line("delivering");
    for name in ["app.db", "app.db-wal", "app.db-shm", "out.jsonl"] {
        let facts = eventually(name, || home.path(name).metadata().ok());
        assert_eq!(facts.mode() & 0o777, 0o640, "{name}");
    }
    set_mode(&home, "out.jsonl", 0o644);
    let finding = "sink[0].path: the file is open to all users (mode 0644); run chmod o-rwx";
    assert!(home.start(&["run"]).wait_for_line(finding).contains("WARN"));
    for command in ["init", "status"] {
        assert!(home.postrider(&[command]).expect(0).out.contains(finding), "{command}");
        let advice = home.postrider(&[command, "--json"]).json()["advice"].to_string();
        assert!(advice.contains(finding), "{command}");
    }
}

#[test]
fn a_new_configuration_follows_the_users_umask() {
    for (umask, mode) in [("umask 022", 0o644), ("umask 077", 0o600)] {
        let home = Home::new();
        let mut new = home.command_after(umask, &["config", "new", "app.db", "out.jsonl"]);
        assert!(new.output().expect("started").status.success());
        assert_eq!(home.path("postrider.toml").metadata().expect("written").mode() & 0o777, mode);
        assert!(!home.postrider(&["init"]).expect(0).out.contains("chmod"));
    }
}

#[tokio::test]
async fn the_libraries_create_private_files_without_the_binarys_umask() {
    let home = Home::new();
    let _store = SqliteStore::open(SqliteConfig::new(home.path("a.db"))).await.expect("opened");
    let sink = JsonLines::new(&JsonlConfig::new(home.path("a.jsonl")), Arc::new(SystemClock));
    sink.expect("valid").check().await.expect("created");
    for name in ["a.db", "a.db-wal", "a.db-shm", "a.jsonl"] {
        assert_eq!(home.path(name).metadata().expect(name).mode() & 0o007, 0, "{name}");
    }
}

#[test]
#[ignore = "needs: systemd"]
fn the_systemd_unit_has_an_exposure_of_at_most_2() {
    let unit = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/postrider.service");
    assert!(std::fs::read_to_string(unit).expect("the unit").contains("\nUMask=0027\n"));
    let args = ["security", "--offline=true", "--threshold=20", unit];
    let done = Command::new("systemd-analyze").args(args).output().expect("systemd is installed");
    assert!(done.status.success(), "{done:?}");
}

#[cfg(feature = "full")]
#[test]
fn a_sink_without_tls_is_refused_until_allow_plain_is_set() {
    let hook = "kind = 'webhook'\nurl = 'https://h.invalid/'\nunsigned = true\n\
                proxy = 'http://proxy.invalid:3128'";
    let bus = "kind = 'servicebus'\nentity = 'q'\nconnection_string = 'Endpoint=sb://h.invalid;\
               SharedAccessKeyName=a;SharedAccessKey=SAS_KEY_VALUE;UseDevelopmentEmulator=true'";
    let kafka = "kind = 'kafka'\nbrokers = 'h.invalid:9092'\ntls = false";
    for sink in [hook, bus, kafka] {
        check(SQLITE, sink).expect(2).expect_stderr(&["allow_plain = true"]);
        check(SQLITE, &format!("{sink}\nallow_plain = true")).expect(0);
    }
}
