//! `postrider preview`, for each kind of sink in this build.

use std::net::TcpListener;

use postrider_servers::aws::LOGIN;
use serde_json::Value;

use crate::harness::Home;

/// Each kind, whether it is built, and its settings.
const SINKS: [(&str, bool, &str); 9] = [
    ("kafka", cfg!(feature = "kafka"), "brokers = 'HOST'"),
    ("nats", cfg!(feature = "nats"), "servers = ['nats://HOST']"),
    ("rabbitmq", cfg!(feature = "rabbitmq"), "servers = ['amqp://a:b@HOST']\nexchange = 'e'"),
    (
        "rabbitmq-stream",
        cfg!(feature = "rabbitmq"),
        "servers = ['rabbitmq-stream://a:b@HOST']\nstream = 's'\nproducer = 'p'",
    ),
    ("redis", cfg!(feature = "redis"), "url = 'redis://HOST'"),
    (
        "servicebus",
        cfg!(feature = "servicebus"),
        "entity = 'q'\nconnection_string = 'Endpoint=sb://HOST;SharedAccessKeyName=a;\
         SharedAccessKey=hunter2;UseDevelopmentEmulator=true'",
    ),
    (
        "sns",
        cfg!(feature = "sns"),
        "topic_arn = 'arn:aws:sns:eu-west-1:000000000000:t'\nendpoint = 'http://HOST'\nLOGIN",
    ),
    ("sqs", cfg!(feature = "sqs"), "queue_url = 'http://HOST/000000000000/q'\nLOGIN"),
    (
        "webhook",
        cfg!(feature = "webhook"),
        "url = 'http://HOST/hunter2'\nunsigned = true\nallow_private = true",
    ),
];

fn preview(home: &Home, sink: &str) -> Value {
    let source = "source = { kind = 'sqlite', url = 'app.db' }";
    home.write("postrider.toml", format!("{source}\n[[sink]]\n{sink}"));
    let args = "preview --json --topic orders --type Placed --header tenant=a --payload [1]";
    let printed = home.postrider(&Vec::from_iter(args.split(' '))).expect(0);
    assert!(!printed.out.contains("hunter2") && !home.path("app.db").exists(), "{sink}");
    printed.json()
}

#[test]
fn each_network_sink_shows_its_message_and_connects_to_nothing() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let host = listener.local_addr().unwrap().to_string();
    for (kind, _, settings) in SINKS.into_iter().filter(|(_, is_built, _)| *is_built) {
        let settings = settings.replace("HOST", &host).replace("LOGIN", LOGIN);
        let headers = if kind == "webhook" { "header_templates" } else { "headers" };
        let templates = "{ own = '{type}-{header.tenant}' }\nbody = '{{\"data\":{payload}}}'";
        let sink = format!("kind = '{kind}'\n{settings}\n{headers} = {templates}");
        let message = preview(&Home::new(), &sink);
        assert_eq!(message["headers"]["own"], "Placed-a", "{kind}: {message}");
        assert_eq!(message["body"], r#"{"data":[1]}"#, "{kind}");
        assert!(listener.accept().is_err(), "{kind} has connected");
    }
}

#[test]
fn a_file_sink_shows_its_line_and_writes_nothing() {
    let home = Home::new();
    let message = preview(&home, "kind = 'jsonl'\npath = 'out.jsonl'");
    assert!(message["body"].as_str().unwrap().contains(r#""type":"Placed""#), "{message}");
    assert!(!home.path("out.jsonl").exists());
}

#[test]
fn a_value_from_a_file_is_shown_neither_in_a_message_nor_in_an_error() {
    let home = Home::new();
    home.write("token", "hunter2");
    for (kind, _, settings) in SINKS.into_iter().filter(|(_, is_built, _)| *is_built) {
        let settings = settings.replace("HOST", "127.0.0.1:1").replace("LOGIN", LOGIN);
        let headers = if kind == "webhook" { "header_templates" } else { "headers" };
        let sink = format!("kind = '{kind}'\n{settings}\n{headers} = {{ own = 'file:token' }}");
        assert_eq!(preview(&home, &sink)["headers"]["own"], "[redacted]", "{kind}");
    }
    home.write("token", "hunter2:{topic}");
    home.write("typed", "orders");
    let sink = "kind = 'webhook'\nurl = 'https://a.example'\nunsigned = true\n\
                header_templates = { own = 'file:token', typed = 'file:typed' }";
    let headers = &preview(&home, sink)["headers"];
    assert_eq!([&headers["own"], &headers["typed"]], ["[redacted]orders", "orders"]);
    home.write("token", "a{hunter2}b");
    let refused = home.postrider(&["config", "check"]).expect(2).expect_stderr(&["placeholder"]);
    assert!(!refused.err.contains("hunter2"), "{}", refused.err);
}

#[test]
fn a_dead_letter_keeps_no_secret_of_a_template() {
    let (home, receiver) = (Home::with_outbox(), crate::harness::Receiver::start());
    receiver.set_answer(400, "bad key hunter2, bad token swordfish");
    receiver.refuse_bodies_with(Some("token"));
    home.write("token", "hunter2");
    let config = format!(
        "source = {{ kind = 'sqlite', url = 'app.db' }}\n[[sink]]\nkind = 'webhook'\n\
         url = 'http://{}/'\nunsigned = true\nallow_private = true\n\
         header_templates = {{ x-key = 'file:token' }}\n\
         body = '{{{{\"token\":\"${{TOKEN}}\",\"data\":{{payload}}}}}}'",
        receiver.address
    );
    home.write("postrider.toml", config);
    home.append(&[("a", "Placed")]);
    let run = home.command(&["run", "--once"]).env("TOKEN", "swordfish").output().unwrap();
    assert_eq!(run.status.code(), Some(6), "{run:?}");
    let store = postrider::sqlite::rusqlite::Connection::open(home.path("app.db")).unwrap();
    store.execute_batch("PRAGMA wal_checkpoint").unwrap();
    let stored = String::from_utf8_lossy(&std::fs::read(home.path("app.db")).unwrap()).into_owned();
    assert!(stored.contains("bad key [redacted], bad token [redacted]"));
    assert!(!stored.contains("hunter2") && !stored.contains("swordfish"));
}

#[test]
#[cfg(all(feature = "schema-registry", feature = "postgres"))]
fn a_registry_refuses_table_changes_whose_keys_would_stay_json() {
    let home = Home::new();
    for (envelope, code) in [("debezium", 2), ("flat", 2), ("debezium_schemas", 0)] {
        let config = format!(
            "[source]\nkind = 'postgres-changes'\nurl = 'postgres://127.0.0.1/shop'\n\
             envelope = '{envelope}'\n[[source.table]]\nname = 'public.item'\n\
             [[sink]]\nkind = 'kafka'\nbrokers = '127.0.0.1:1'\nregistry_url = 'http://127.0.0.1:1'"
        );
        home.write("postrider.toml", config);
        let checked = home.postrider(&["config", "check"]).expect(code);
        assert_eq!(checked.err.contains(&format!("{envelope}_schemas")), code == 2);
    }
}
