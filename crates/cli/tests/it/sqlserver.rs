//! `kind = "sqlserver"`: settings and their refusals; and, where `POSTRIDER_TEST_SQLSERVER` names a
//! server, the binary from `init` to what arrived.

use std::net::TcpListener;

use postrider::sqlserver::{SchemaOnOpen, SqlServerConfig, SqlServerStore};
use postrider_core::{ContentType, EventType, Key, NewEvent, Topic};
use rustix::process::Signal;
use uuid::Uuid;

use crate::harness::{Home, eventually};

/// The variable that names a server; the binary itself must not read it.
const SERVER: &str = "POSTRIDER_TEST_SQLSERVER";

fn create_home(url: &str, more: &str) -> Home {
    let home = Home::new();
    home.write("url", url);
    home.write(
        "postrider.toml",
        format!(
            "[source]\nkind = \"sqlserver\"\nurl = \"file:url\"\n{more}\n\n\
             [[sink]]\nkind = \"jsonl\"\npath = \"events.jsonl\"\n"
        ),
    );
    home
}

#[test]
fn an_invalid_setting_is_reported_before_any_connection_and_without_its_password() {
    let good = "Server=db;User ID=a;Password='hunter2;'";
    for (url, more, parts) in [
        ("postgres://a:hunter2@db/shop", "", &["source.url", "not a connection string"][..]),
        ("User ID=a;Password=hunter2", "", &["source.url", "the server is missing"]),
        ("Server=db;Password=hunter2", "", &["source.url", "the login is missing"]),
        ("Server=db;User ID=a;Password=b;hunter2=c", "", &["source.url", "an unknown keyword"]),
        ("Server=db;User ID=a;Pwd=hunter2;Encrypt=strict", "", &["source.url", "Encrypt"]),
        (good, "schema = \"a-name-that-is-too-long\"", &["source.schema", "1 to 19 are allowed"]),
        (good, "connections = 0", &["source.connections"]),
        (good, "outbox = \"x\"", &["source.shards: a table"]),
        (good, "auth = \"sspi\"", &["source.auth", "\"sql\""]),
        (good, "auth = \"entra\"", &["entra"]),
    ] {
        let home = create_home(url, more);
        for command in [&["run"][..], &["config", "check"]] {
            let done = home.postrider(command).expect(2).expect_stderr(parts);
            assert!(!done.err.contains("hunter2"), "{}", done.err);
        }
    }
    create_home(good, "").postrider(&["config", "check"]).expect(0);
}

#[test]
fn the_sql_for_review_has_the_schemas_name_and_the_number_of_partitions() {
    let home = create_home("Server=db;User ID=a", "schema = \"mail\"\npartitions = 3");
    let sql = home.postrider(&["init", "--sql"]).expect(0).out;
    assert!(sql.contains("[mail].[read_feed:") && !sql.contains("[changefeed]"));
    assert!(sql.trim_end().ends_with("exec [mail].[create_partitions] 3;\ngo"));
}

#[test]
fn a_server_that_is_not_there_is_named() {
    let port = {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener.local_addr().expect("bound").port()
    };
    let home = create_home(&format!("Server=127.0.0.1,{port};User ID=a;Password=hunter2"), "");
    let done = home.postrider(&["init"]);
    let parts = [format!("connect to 127.0.0.1:{port}"), "the connection was refused".to_owned()];
    assert_ne!(done.code, Some(0));
    assert!(parts.iter().all(|part| done.err.contains(part)), "{}", done.err);
    assert!(!done.err.contains("hunter2"), "{}", done.err);
}

fn event(key: usize, number: usize) -> NewEvent {
    let key = Key::new(format!("order-{key}")).expect("valid");
    let topic = Topic::new("orders").expect("valid");
    let json = ContentType::new("application/json").expect("valid");
    NewEvent::builder(key, topic, EventType::new("OrderPlaced").expect("valid"))
        .payload(json, number.to_string())
        .build()
        .expect("within the limits")
}

/// Appends of many transactions arrive once each, a key's in order; the schema stays behind, since
/// nobody here may take it away: its name begins with `pc_`.
#[test]
#[ignore = "needs the server that POSTRIDER_TEST_SQLSERVER names"]
fn what_was_appended_in_sql_server_arrives_once_and_in_order() {
    let url = std::env::var(SERVER).expect("it names a server");
    let unique = Uuid::now_v7().simple().to_string();
    let schema = format!("pc_{}", &unique[unique.len() - 12..]);
    let home = create_home(&url, &format!("schema = \"{schema}\"\npartitions = 4"));
    home.postrider(&["status"]).expect(3).expect_stderr(&["postrider init"]);
    let done = home.postrider(&["init"]).expect(0);
    assert!(done.out.contains("is ready, with 4 partitions"), "{}", done.out);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let options = SqlServerConfig::new(url).schema(schema).on_open(SchemaOnOpen::Require);
        let store = SqlServerStore::open(options).await.expect("it is there");
        for round in 0..20 {
            let outbox = store.outbox();
            let events: Vec<NewEvent> = (0..5).map(|key| event(key, round)).collect();
            store
                .transaction(|client| Box::pin(async move { outbox.append(client, &events).await }))
                .await
                .expect("appended");
        }
    });
    let running = home.start(&["run"]);
    let lines = || home.read_lines("events.jsonl");
    let all = eventually("100 events", || Some(lines()).filter(|all| all.lines().count() >= 100));
    running.send_signal(Signal::TERM);
    assert_eq!(running.wait_for_exit(), Some(0));
    assert_eq!(all.lines().count(), 100);
    for key in 0..5 {
        let name = format!("order-{key}");
        let of_key = all.lines().filter(|line| line.contains(&name));
        let numbers: Vec<String> = of_key
            .map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"))
            .map(|line| line["data"].to_string())
            .collect();
        assert_eq!(numbers, (0..20).map(|n| n.to_string()).collect::<Vec<_>>(), "{name}");
    }
    home.postrider(&["status"]).expect(0);
}
