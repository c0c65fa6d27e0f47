//! `probe` against real servers and the stand-ins of Azure.
//!
//! Invariant: every run is checked for secrets. `--no-capture` shows what each run printed.

use postrider_servers::nats::{self, Nats};
use postrider_servers::postgres::{Options, Server, Version};
use postrider_servers::redis::Redis;
use postrider_servicebus_emulator::{Config, Emulator, Entity};
use rustix::process::Signal;
use serde_json::Value as Json;
use tokio::runtime::Runtime;

use crate::harness::{Home, eventually};

const SECRET: &str = "hunter2";
/// Everything that a probe could leave or change in PostgreSQL.
const STATE: &str = "SELECT (SELECT array_agg(nspname ORDER BY 1) FROM pg_namespace),
    (SELECT array_agg(slot_name) FROM pg_replication_slots),
    (SELECT array_agg(pubname) FROM pg_publication), (SELECT count(*) FROM postrider.outbox),
    (SELECT count(*) FROM postrider.checkpoint), (SELECT count(*) FROM postrider.lease)";

fn configure(home: &Home, source: &str, sinks: &[&str]) {
    let sinks = sinks.iter().map(|sink| format!("[[sink]]\nfrom = 'oldest'\n{sink}\n"));
    home.write("postrider.toml", format!("[source]\n{source}\n{}", String::from_iter(sinks)));
}

fn read_report(home: &Home) -> Json {
    let text = std::fs::read_to_string(home.path("postrider-probe.json")).expect("a report");
    assert!(!text.contains(SECRET) && !text.contains("SAS_KEY_VALUE"), "{text}");
    serde_json::from_str(&text).expect("JSON")
}

#[track_caller]
fn probe(home: &Home, args: &[&str], code: i32) -> Json {
    let args = [&["probe", "--events", "100", "--timeout", "60s"], args].concat();
    let done = home.postrider(&args).expect(code);
    println!("{}", done.out);
    assert!(!done.out.contains(SECRET) && !done.err.contains(SECRET), "{}", done.err);
    read_report(home)
}

/// Returns the first entry of a list of the report whose `field` has this value.
#[track_caller]
fn find<'a>(report: &'a Json, list: &str, field: &str, value: &str) -> &'a Json {
    let found = report[list].as_array().expect("a list").iter().find(|one| one[field] == value);
    found.unwrap_or_else(|| panic!("no {value} in {report:#}"))
}

#[track_caller]
fn expect_failure(report: &Json, step: &str, part: &str) {
    let failed = find(report, "steps", "result", "failed");
    assert!(failed["step"] == step && failed.to_string().contains(part), "{failed:#}");
}

#[track_caller]
fn expect_assumptions(report: &Json, result: &str, ids: &[&str]) {
    for id in ids {
        let found = find(report, "assumptions", "id", id);
        assert_eq!(found["result"], result, "{found:#}");
    }
}

/// A server with an outbox of the user's that holds one event. Returns the source's keys.
fn start_postgres(home: &Home, kind: &str) -> (Server, String) {
    let server = Options::new(Version::V15).password(SECRET).launch().expect("a server");
    let source = format!("kind = '{kind}'\nurl = '{}'", server.url("postgres", "postgres"));
    configure(home, &source, &[]);
    home.postrider(&["init"]).expect(0);
    server.psql("postgres", "SELECT postrider.append('k', 'orders', 'Real', '{}')").expect("done");
    (server, source)
}

fn start_bus(runtime: &Runtime) -> (Emulator, String) {
    let entity = || Entity { requires_session: true, ..Entity::default() };
    let tiny = Entity { max_message_bytes: 64 * 1024, ..entity() };
    let config = Config::default().with_queue("orders", entity()).with_queue("test", entity());
    let bus = runtime.block_on(Emulator::start(config.with_queue("tiny", tiny))).expect("started");
    let login = bus.connection_string();
    (bus, format!("kind = 'servicebus'\nconnection_string = '{login}'\nentity = 'orders'"))
}

#[test]
#[ignore = "slow, needs: postgres, nats"]
fn the_log_of_postgresql_reaches_nats_and_nothing_is_left_even_after_a_signal() {
    let home = Home::new();
    let runtime = Runtime::new().expect("a runtime");
    let (server, source) = start_postgres(&home, "postgres-wal");
    let login = format!("authorization {{ token: {SECRET} }}");
    let broker = Nats::start(nats::Version::New, &login).expect("a server");
    let sink = format!("kind = 'nats'\nservers = ['{}']\ntoken = '{SECRET}'", broker.url());
    configure(&home, &source, &[&sink]);
    let read_state = || {
        let streams = runtime.block_on(async {
            let client = async_nats::ConnectOptions::with_token(SECRET.into());
            let client = client.connect(broker.url()).await.expect("connected");
            async_nats::jetstream::new(client).query_account().await.expect("an answer").streams
        });
        (server.psql("postgres", STATE).expect("read"), streams)
    };
    let before = read_state();

    let report = probe(&home, &[], 0);
    for name in ["appendMedianMs", "latencyMaxMs", "eventsPerSecond"] {
        assert!(find(&report, "figures", "name", name)["value"].as_f64() > Some(0.0), "{name}");
    }
    assert_ne!(find(&report, "steps", "step", "reconnect")["result"], "failed");
    assert_eq!(read_state(), before);

    let start = || {
        let running = home.start(&["probe", "--events", "1000000", "--timeout", "60s"]);
        let name = running.wait_for_line("--remove").rsplit(' ').next().expect("a name").to_owned();
        running.wait_for_line("deliver");
        assert_ne!(read_state(), before);
        (running, name)
    };
    let (running, _) = start();
    running.send_signal(Signal::INT);
    assert_eq!(running.wait_for_exit(), Some(1));
    assert_eq!(find(&read_report(&home), "steps", "result", "failed")["subject"], "probe");
    assert_eq!(read_state(), before);

    let (running, name) = start();
    drop(running);
    home.postrider(&["probe", "--remove", "postrider"]).expect(2);
    home.postrider(&["probe", "--remove", &name]).expect(0);
    assert_eq!(read_state(), before);
}

#[test]
#[ignore = "slow, needs: postgres"]
fn postgresql_reaches_service_bus_and_a_failed_step_is_named() {
    let home = Home::new();
    let runtime = Runtime::new().expect("a runtime");
    let (server, source) = start_postgres(&home, "postgres-feed");
    let (bus, sink) = start_bus(&runtime);
    configure(&home, &source, &[&sink]);
    let before = server.psql("postgres", STATE).expect("read");
    home.postrider(&["probe"]).expect(2).expect_stderr(&["--to servicebus=DESTINATION"]);
    home.postrider(&["probe", "--to", "servicebus=/Orders"])
        .expect(2)
        .expect_stderr(&["real events"]);

    let to = ["--to", "servicebus=test"];
    let report = probe(&home, &to, 0);
    let seen = ["login", "accepted", "size-limit", "largest", "repeat", "missing-entity"];
    for fact in seen {
        expect_assumptions(&report, "as-assumed", &[&format!("servicebus.{fact}")]);
    }
    expect_assumptions(&report, "not-observed", &["servicebus.duplicates", "servicebus.entra"]);
    assert!(report["remains"].to_string().contains("test"), "{report:#}");

    let report = probe(&home, &["--to", "servicebus=absent"], 1);
    expect_failure(&report, "destination", "no such queue or topic");
    expect_assumptions(&report, "not-observed", &["servicebus.accepted", "servicebus.login"]);

    bus.faults().reject_next("tiny", u64::MAX, "amqp:not-allowed");
    let report = probe(&home, &["--to", "servicebus=tiny"], 1);
    expect_failure(&report, "deliver", "not-allowed");
    expect_assumptions(&report, "otherwise", &["servicebus.size-limit"]);

    configure(&home, &source.replace(SECRET, &SECRET.repeat(2)), &[&sink]);
    expect_failure(&probe(&home, &to, 1), "connect", "net.login");
    server.psql("postgres", &format!("CREATE ROLE weak LOGIN PASSWORD '{SECRET}'")).expect("made");
    let weak = format!("kind = 'postgres-feed'\nurl = '{}'", server.url("weak", "postgres"));
    configure(&home, &weak, &[&sink]);
    expect_failure(&probe(&home, &to, 1), "outbox", "needs CREATE on the database");

    assert_eq!(server.psql("postgres", STATE).expect("read"), before);
    assert_eq!(bus.entity("orders").counts().messages, 0);
}

#[cfg(feature = "cosmos")]
#[test]
#[ignore = "slow, needs: cosmos"]
fn cosmos_db_reaches_service_bus_and_only_what_was_seen_is_claimed() {
    let home = Home::new();
    let runtime = Runtime::new().expect("a runtime");
    let account = postrider_servers::cosmos::Cosmos::start().expect("the emulator starts");
    for (container, ranges) in [("test", 2), ("test-leases", 1)] {
        account.create_container("shop", container, ranges).expect("a container");
    }
    let (_bus, sink) = start_bus(&runtime);
    // The real containers do not exist, so any use of them would fail.
    let source = format!(
        "kind = 'cosmos'\nurl = '{}'\ndatabase = 'shop'\ncontainer = 'orders'\n\
         poll_interval = '100ms'",
        account.connection_string()
    );
    configure(&home, &source, &[&sink]);
    let args =
        |name| ["--to", "servicebus=test", "--container", name, "--lease-container", "test-leases"];
    home.postrider(&["probe"]).expect(2).expect_stderr(&["--container"]);
    home.postrider(&[&["probe"][..], &args("orders")].concat())
        .expect(2)
        .expect_stderr(&["another"]);

    let report = probe(&home, &args("test"), 0);
    assert!(!report.to_string().contains(account.key()));
    let seen = ["cosmos.complete", "cosmos.order", "cosmos.rollback", "cosmos.lease"];
    expect_assumptions(&report, "as-assumed", &seen);
    expect_assumptions(&report, "not-observed", &["cosmos.split", "cosmos.expiry"]);

    let report = probe(&home, &args("absent"), 1);
    expect_failure(&report, "connect", "container");
    expect_assumptions(&report, "not-observed", &seen);
}

/// `POSTRIDER_TEST_COSMOS` names Microsoft's full emulator. Without it, the in-memory one is used.
#[cfg(feature = "cosmos")]
#[test]
#[ignore = "needs: cosmos"]
fn the_named_cosmos_emulator_behaves_as_assumed() {
    use postrider::cosmos::{CosmosConfig, create_containers};
    let home = Home::new();
    let runtime = Runtime::new().expect("a runtime");
    let own = postrider_servers::cosmos::Cosmos::start().expect("the emulator starts");
    let named = std::env::var("POSTRIDER_TEST_COSMOS").ok().filter(|text| !text.is_empty());
    let url = named.unwrap_or_else(|| own.connection_string().into());
    let config = CosmosConfig::new(url.clone(), "shop", "test").lease_container("test-leases");
    eventually("the containers are created", || runtime.block_on(create_containers(&config)).ok());
    let source = format!("kind = 'cosmos'\nurl = '{url}'\ndatabase = 'shop'\ncontainer = 'orders'");
    configure(&home, &source, &["kind = 'jsonl'\npath = 'out.jsonl'"]);
    let report = probe(&home, &["--container", "test", "--lease-container", "test-leases"], 0);
    let seen = ["cosmos.complete", "cosmos.order", "cosmos.rollback", "cosmos.lease"];
    expect_assumptions(&report, "as-assumed", &seen);
}

#[cfg(feature = "sqlserver")]
#[test]
#[ignore = "slow"]
fn nothing_is_claimed_of_a_sql_server_that_is_not_there() {
    let home = Home::new();
    let source = format!("kind = 'sqlserver'\nurl = 'Server=127.0.0.1,1;User ID=a;Pwd={SECRET}'");
    configure(&home, &source, &["kind = 'jsonl'\npath = '-'"]);
    let report = probe(&home, &[], 1);
    expect_failure(&report, "connect", "127.0.0.1:1");
    expect_assumptions(&report, "not-observed", &["sqlserver.login", "sqlserver.install"]);
}

#[test]
#[ignore = "slow, needs: redis"]
fn sqlite_reaches_redis_and_a_file_and_only_the_named_webhook() {
    let home = Home::with_outbox();
    let receiver = crate::harness::Receiver::start();
    let server = Redis::start("").expect("a server");
    let redis = format!("kind = 'redis'\nurl = '{}'", server.url());
    let hook = "kind = 'webhook'\nunsigned = true\nallow_private = true";
    let hook = format!("{hook}\nurl = 'http://{}/'", receiver.address);
    let sinks = [&*hook, &redis, "kind = 'jsonl'\npath = 'events.jsonl'"];
    configure(&home, "kind = 'sqlite'\nurl = 'app.db'", &sinks);
    let report = probe(&home, &[], 0);
    assert_eq!(find(&report, "steps", "subject", "sink webhook")["result"], "not-made");
    let other = crate::harness::Receiver::start();
    probe(&home, &["--to", &format!("webhook=http://{}/{SECRET}", other.address)], 0);
    assert!(receiver.accepted().is_empty() && other.accepted().len() >= 172);

    let client = redis::Client::open(server.url()).expect("an address");
    let mut connection = eventually("Redis answers", || client.get_connection().ok());
    assert_eq!(redis::cmd("DBSIZE").query::<u64>(&mut connection).expect("an answer"), 0);
    let names = home.path("").read_dir().expect("a folder").flatten().map(|one| one.file_name());
    let left = names.filter(|name| !name.to_string_lossy().starts_with("app.db")).count();
    assert_eq!(left, 2, "only the configuration and the report");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_database_that_publishes_all_tables_is_not_probed() {
    let home = Home::new();
    let (server, source) = start_postgres(&home, "postgres-feed");
    configure(&home, &source, &["kind = 'jsonl'\npath = 'events.jsonl'"]);
    server.psql("postgres", "CREATE PUBLICATION everything FOR ALL TABLES").expect("created");
    let before = server.psql("postgres", STATE).expect("read");
    expect_failure(&probe(&home, &[], 1), "outbox", "another database");
    assert_eq!(server.psql("postgres", STATE).expect("read"), before);
}

#[test]
#[ignore = "slow, needs: postgres, nats"]
fn a_subject_of_the_real_stream_is_refused() {
    let home = Home::with_outbox();
    let runtime = Runtime::new().expect("a runtime");
    let broker = Nats::start(nats::Version::New, "").expect("a server");
    let mut real = runtime.block_on(async {
        let context =
            async_nats::jetstream::new(async_nats::connect(broker.url()).await.expect("up"));
        let create = async |name: &str| {
            let subjects = vec![format!("{name}.>")];
            let name = name.to_owned();
            let config =
                async_nats::jetstream::stream::Config { name, subjects, ..Default::default() };
            context.create_stream(config).await.expect("created")
        };
        create("test").await;
        create("orders").await
    });
    for keys in [
        "subject = '{topic}'\nstream = 'orders'",
        "subject = 'orders.{type}'",
        "subject = 'orders.all'",
    ] {
        let sink = format!("kind = 'nats'\nservers = ['{}']\n{keys}", broker.url());
        configure(&home, "kind = 'sqlite'\nurl = 'app.db'", &[&sink]);
        expect_failure(
            &probe(&home, &["--to", "nats=orders.probe"], 1),
            "destination",
            "real events",
        );
    }
    let remains = probe(&home, &["--to", "nats=test.probe"], 0)["remains"].to_string();
    assert!(remains.contains("test.probe") && !remains.contains("delete"), "{remains}");
    assert_eq!(runtime.block_on(real.info()).expect("an answer").state.messages, 0);
}

#[test]
#[ignore = "slow, needs: postgres"]
fn the_printed_command_cleans_up_without_the_named_destinations() {
    let home = Home::new();
    let receiver = crate::harness::Receiver::start();
    let (server, source) = start_postgres(&home, "postgres-wal");
    let hook =
        "kind = 'webhook'\nunsigned = true\nallow_private = true\nurl = 'http://127.0.0.1:1/'";
    let to = format!("webhook=http://{}/", receiver.address);
    let read_state = || {
        let names =
            home.path("").read_dir().expect("a folder").flatten().map(|one| one.file_name());
        let folders = names.filter(|name| name.to_string_lossy().starts_with("pr_probe_")).count();
        (server.psql("postgres", STATE).expect("read"), folders)
    };
    let before = read_state();
    for sinks in [&[hook, "kind = 'jsonl'\npath = 'events.jsonl'"][..], &[hook]] {
        configure(&home, &source, sinks);
        std::fs::rename(home.path("postrider.toml"), home.path("other.toml")).expect("renamed");
        let running =
            home.start(&["probe", "--config", "other.toml", "--events", "1000000", "--to", &to]);
        let line = running.wait_for_line("--remove").replace('"', "");
        running.wait_for_line("lease");
        drop(running);
        assert_ne!(read_state(), before);
        let (_, command) = line.split_once("run postrider ").expect("a command");
        home.postrider(&Vec::from_iter(command.split(' '))).expect(0);
        assert_eq!(read_state(), before);
    }
}
