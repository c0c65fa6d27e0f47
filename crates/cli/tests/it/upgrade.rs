//! Files of earlier releases: former keys work and can be rewritten, and differences are named.

use std::os::unix::fs::PermissionsExt;

use rustix::process::Signal;
use serde_json::json;

use crate::harness::{Home, eventually};

const SOURCE: &str = "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n";
const FILE: &str = "postrider.toml";

fn read(home: &Home) -> String {
    std::fs::read_to_string(home.path(FILE)).expect("the file")
}

#[test]
fn every_former_key_is_accepted_with_its_new_name_and_upgraded() {
    let timeouts = [
        ("timeout_ms = 1500", "timeout = \"1500ms\""),
        ("connect_timeout_ms = 2_000", "connect_timeout = \"2s\""),
    ];
    let with_timeouts = |more: &[(&'static str, &'static str)]| [&timeouts, more].concat();
    for (kind, required, renames) in [
        (
            "jsonl",
            "path = 'a'",
            vec![
                ("rotate_bytes = 1048576", "rotate_size = \"1MiB\""),
                ("rotate_seconds = 3600", "rotate_age = \"1h\""),
            ],
        ),
        #[cfg(feature = "webhook")]
        (
            "webhook",
            "url = 'http://example.com/'\nunsigned = true",
            with_timeouts(&[("allow_http = true", "allow_plain = true")]),
        ),
        #[cfg(feature = "servicebus")]
        (
            "servicebus",
            "connection_string = 'Endpoint=sb://h;SharedAccessKeyName=a;SharedAccessKey=b'\n\
             entity = 'q'",
            with_timeouts(&[]),
        ),
        #[cfg(feature = "kafka")]
        ("kafka", "brokers = 'localhost:9092'", with_timeouts(&[])),
        #[cfg(feature = "nats")]
        ("nats", "servers = ['nats://localhost']", with_timeouts(&[])),
        #[cfg(feature = "rabbitmq")]
        (
            "rabbitmq",
            "servers = ['amqp://localhost']\nexchange = ''",
            with_timeouts(&[("max_message_bytes = 1000", "max_message_size = \"1000B\"")]),
        ),
        #[cfg(feature = "rabbitmq")]
        (
            "rabbitmq-stream",
            "servers = ['rabbitmq-stream://localhost']\nstream = 's'\nproducer = 'p'",
            with_timeouts(&[]),
        ),
        #[cfg(feature = "redis")]
        (
            "redis",
            "url = 'redis://localhost'",
            with_timeouts(&[("seen_for_ms = 0", "seen_for = \"0s\"")]),
        ),
    ] {
        assert_accepted_and_upgraded(kind, required, renames);
    }
}

/// `renames` has each former line and the new one.
fn assert_accepted_and_upgraded(kind: &str, required: &str, renames: Vec<(&str, &str)>) {
    let home = Home::new();
    let head = format!("{SOURCE}[[sink]]\nkind = '{kind}'\n{required}\n");
    let (old, new): (Vec<_>, Vec<_>) = renames.into_iter().unzip();
    home.write(FILE, format!("{head}{}", old.join("\n")));
    let before = home.postrider(&["config", "check", "--json"]).expect(0).json();
    let warnings = before["warnings"].as_array().expect("a list");
    assert_eq!(warnings.len(), new.len(), "{before}");
    for (index, (warning, new)) in warnings.iter().zip(&new).enumerate() {
        let place = format!("{FILE}:{}:1: sink[0].", head.lines().count() + index + 1);
        let warning = warning.as_str().expect("a text");
        assert!(warning.starts_with(&place) && warning.contains(new), "{warning}");
    }
    let schema = home.postrider(&["config", "schema"]).expect(0).json();
    let kinds = schema["properties"]["sink"]["items"]["oneOf"].as_array().expect("kinds");
    let keys = &kinds.iter().find(|one| one["title"] == kind).expect(kind)["properties"];
    for (key, _) in old.iter().filter_map(|line| line.split_once(' ')) {
        assert_eq!(keys[key]["deprecated"], true, "{kind}.{key}");
    }
    home.postrider(&["config", "upgrade"]).expect(0);
    assert_eq!(read(&home), format!("{head}{}", new.join("\n")));
    let after = home.postrider(&["config", "check", "--json"]).expect(0).json();
    assert_eq!(after["warnings"], json!([]));
    assert_eq!(after["advice"], before["advice"], "a weak setting is weak under both names");
}

#[test]
fn every_command_warns_of_a_former_key_and_reads_it_as_the_new_one() {
    let home = Home::with_outbox();
    let write = |keys: &str| {
        let sink = format!("[[sink]]\nkind = 'jsonl'\npath = 'a'\n{keys}");
        home.write(FILE, format!("{SOURCE}{sink}\n[admin]\nlisten = 'off'\n"));
    };
    home.write("size", "1MiB");
    write("rotate_seconds = 3600\nrotate_bytes = 'file:size'");
    let says = "postrider.toml:7:1: sink[0].rotate_seconds: was renamed, but still works";
    for command in [&["config", "check"][..], &["init"], &["doctor"]] {
        let out = home.postrider(command).expect(0).out;
        for part in [says, "rotate_age = \"1h\"", "rotate_size = \"file:size\""] {
            assert!(out.contains(part), "{command:?}: {out}");
        }
    }
    let relay = home.start(&["run"]);
    assert!(relay.wait_for_line(says).contains("config_former_key"));
    let reload = || {
        eventually("a reload", || Some(home.postrider(&["reload"])).filter(|it| it.code == Some(0)))
    };
    assert!(reload().out.contains(says));
    write("rotate_age = '1h'\nrotate_size = 1048576");
    let out = reload().out;
    assert!(out.contains("no sink changed") && !out.contains("renamed"), "{out}");
}

#[test]
fn a_sink_may_be_named_like_a_reader_unless_one_keeps_its_cursor_under_that_name() {
    let home = Home::with_outbox();
    let sink = |name| format!("[[sink]]\nkind = 'jsonl'\npath = 'a'\nname = '{name}'\n");
    let head = format!("{SOURCE}[admin]\nlisten = 'off'\n");
    let serve = format!(
        "[serve]\nlisten = '127.0.0.1:0'\n[[serve.reader]]\nname = 'a'\nkeep_cursor = true\n\
         token = '{}'\n",
        "0123456789abcdef".repeat(2)
    );
    home.write(FILE, format!("{head}{}{serve}", sink("feed:b")));
    let relay = home.start(&["run"]);
    relay.wait_for_line("relay_started");
    // The file no longer has the reader, but the running relay does.
    home.write(FILE, format!("{head}{}", sink("feed:a")));
    home.postrider(&["config", "check"]).expect(0);
    relay.send_signal(Signal::HUP);
    relay.wait_for_line("keeps its cursor under this name");
}

/// Each case has the keys of the first release, the one setting to add, and whether it is refused.
#[cfg(feature = "full")]
#[test]
#[ignore = "needs: tools"]
fn check_and_init_name_each_difference_and_its_one_setting_ends_it() {
    let hook = "kind = 'webhook'\nurl = 'https://h.invalid/'\nunsigned = true";
    let bus = "kind = 'servicebus'\nentity = 'q'\nconnection_string = 'Endpoint=sb://h.invalid;\
               SharedAccessKeyName=a;SharedAccessKey=SAS_KEY_VALUE;UseDevelopmentEmulator=true'";
    let file = "kind = 'jsonl'\npath = 'a'";
    let plain = "allow_plain = true";
    let home = Home::with_outbox();
    home.write("proxy", "http://proxy.invalid:3128");
    crate::tls_listener::make_certificates(&home);
    for (keys, setting, code) in [
        (format!("{hook}\nproxy = 'file:proxy'"), plain, 2),
        (bus.to_owned(), plain, 2),
        ("kind = 'kafka'\nbrokers = 'h.invalid:9092'\ntls = false".to_owned(), plain, 2),
        (format!("{hook}\nca_file = 'private-ca.pem'"), "system_roots = true", 0),
        (format!("{file}\n[trace]\notlp = 'http://localhost:1/'"), "relation = \"child\"", 0),
        (format!("{file}\n[admin]\nlisten = '0.0.0.0:0'"), "public_metrics = true", 0),
    ] {
        for (more, code, is_named) in [("", code, true), (setting, 0, false)] {
            home.write(FILE, format!("{SOURCE}[[sink]]\n{keys}\n{more}"));
            let checked = home.postrider(&["config", "check"]).expect(code);
            for text in [checked.out + &checked.err, home.postrider(&["init"]).expect(0).out] {
                assert_eq!(text.contains(setting), is_named, "{keys}\n{more}\n{text}");
            }
        }
    }
}

#[cfg(feature = "rabbitmq")]
#[test]
fn the_shortest_rabbitmq_sink_gets_no_note_about_an_earlier_release() {
    let home = Home::new();
    let sink = "[[sink]]\nkind = 'rabbitmq'\nservers = ['amqp://localhost']\nexchange = ''";
    home.write(FILE, format!("{SOURCE}{sink}"));
    let checked = home.postrider(&["config", "check"]).expect(0);
    assert!(!checked.out.contains("config.difference"), "{}", checked.out);
}

#[test]
fn an_upgrade_keeps_comments_layout_mode_and_links_and_can_be_repeated() {
    let text = |size: &str, age: &str| {
        format!(
            "# für rotate_bytes = 1\r\nsink = [ # both\r\n  \
             {{ kind = 'jsonl', path = 'env:UNSET', {size} }}, # first\r\n  \
             {{ {age}, kind = 'jsonl', path = 'rotate_bytes' }},\r\n]\r\n{SOURCE}"
        )
    };
    let old = text("\"rotate_bytes\"   = '64 MB'", "rotate_seconds=0x3C");
    let home = Home::new();
    home.write("real.toml", &old);
    std::os::unix::fs::symlink("real.toml", home.path(FILE)).expect("a link");
    std::fs::set_permissions(home.path(FILE), PermissionsExt::from_mode(0o640)).expect("a mode");
    let done = home.postrider(&["config", "upgrade", "--dry-run"]).expect(0);
    assert!(done.out.contains("line 4: sink[1].rotate_seconds becomes rotate_age = \"1m\""));
    assert_eq!(read(&home), old);
    for is_written in [true, false] {
        let answer = home.postrider(&["config", "upgrade", "--json"]).expect(0).json();
        assert_eq!(answer["written"], is_written);
        assert_eq!(read(&home), text("rotate_size   = '64 MB'", "rotate_age=\"1m\""));
    }
    assert!(home.path(FILE).is_symlink());
    assert_eq!(home.path(FILE).metadata().expect("a file").permissions().mode() & 0o777, 0o640);
    assert_eq!(std::fs::read_dir(home.path("")).expect("a folder").count(), 2);
}

#[test]
fn a_file_that_cannot_be_upgraded_as_a_whole_stays_unchanged() {
    for (more, says) in [
        (
            "rotate_age = '1h'",
            "6:1: sink[0].rotate_seconds: this key is now called rotate_age, and the file has both",
        ),
        ("[[sink]]\nkind = 'jsnol'", "sink[1].kind: \"jsnol\" is unknown"),
        ("[[sink", "not TOML"),
    ] {
        let home = Home::new();
        let text = format!("{SOURCE}[[sink]]\nkind = 'jsonl'\nrotate_seconds = 1\n{more}");
        home.write(FILE, &text);
        home.postrider(&["config", "upgrade"]).expect(2).expect_stderr(&[says]);
        assert_eq!(read(&home), text);
    }
}

#[cfg(all(feature = "postgres", feature = "nats", feature = "servicebus"))]
#[test]
fn an_upgrade_explains_the_new_rules_of_trust_and_never_widens_them() {
    let text = "[source]\nkind = 'postgres-feed'\nca_file = 'a'\n\
                url = 'postgres://u:hunter2@db/app?sslmode=disable'\n\
                [[sink]]\nkind = 'servicebus'\nca_file = 'a'\n\
                connection_string = 'SharedAccessKey=hunter2;UseDevelopmentEmulator=true'\n\
                [[sink]]\nkind = 'nats'\nca_file = 'a'\n\
                [[sink]]\nkind = 'servicebus'\nca_file = 'a'\nsystem_roots = false\n";
    let home = Home::new();
    home.write(FILE, text);
    let out = home.postrider(&["config", "upgrade"]).expect(0).out;
    assert_eq!(out.matches("note: ").count(), 3, "{out}");
    assert!(out.contains("sink[0].connection_string turns TLS off"), "{out}");
    for part in ["source.url", "allow_plain = true", "sink[0].ca_file", "system_roots = true"] {
        assert!(out.contains(part), "{part}: {out}");
    }
    assert!(!out.contains("hunter2"), "{out}");
    assert_eq!(read(&home), text);
}
