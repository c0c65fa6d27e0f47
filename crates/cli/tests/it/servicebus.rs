//! `kind = "servicebus"`: the binary against the emulator.

use std::time::Duration;

use postrider_core::{ContentType, EventType, Key, NewEvent, Topic};
use postrider_servicebus_emulator::{Config, Emulator, Entity};
use rustix::process::Signal;

use crate::harness::{Home, eventually, save};

const KEYS: usize = 1_000;

/// The emulator on a runtime of its own, since these tests have none.
struct Bus {
    emulator: Emulator,
    runtime: tokio::runtime::Runtime,
}

impl Bus {
    fn start() -> Self {
        Self::start_with(Entity { requires_session: true, ..Entity::default() })
    }

    fn start_with(entity: Entity) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");
        let config = Config::default().with_queue("orders", entity);
        let emulator = runtime.block_on(Emulator::start(config)).expect("started");
        Self { emulator, runtime }
    }

    fn configure(&self, home: &Home) {
        home.write(
            "postrider.toml",
            format!(
                "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n[[sink]]\n\
                 kind = \"servicebus\"\nconnection_string = \"{}\"\nentity = \"orders\"\n\
                 dedup_window = \"10m\"\n\n[admin]\nlisten = \"off\"\n",
                self.emulator.connection_string()
            ),
        );
    }
}

fn event(key: &str, event_type: &str, bytes: usize) -> NewEvent {
    NewEvent::builder(
        Key::new(key).expect("valid"),
        Topic::new("orders").expect("valid"),
        EventType::new(event_type).expect("valid"),
    )
    .payload(ContentType::new("application/json").expect("valid"), vec![b' '; bytes])
    .build()
    .expect("valid")
}

fn append(home: &Home, events: &[NewEvent]) {
    save(&home.path("app.db"), events);
}

#[test]
fn a_replay_that_the_bus_drops_says_so_before_it_starts_and_new_ids_deliver_it() {
    let window = Some(Duration::from_secs(600));
    let bus = Bus::start_with(Entity { duplicate_detection_window: window, ..Entity::default() });
    let home = Home::with_outbox();
    bus.configure(&home);
    home.append(&[("a", "First"), ("b", "Second")]);
    let replay = |more: &[&str]| home.postrider(&[&["replay", "--from", "oldest"], more].concat());
    let count = || bus.emulator.entity("orders").messages().len();
    let warning = "Service Bus silently drops events that it got in the last 10m";
    let dry = replay(&["--dry-run"]).expect(0).err;
    assert!(dry.contains(warning) && dry.contains("--new-ids"), "{dry}");
    assert_eq!(count(), 0);
    let first = replay(&["--json"]).expect(0).json();
    assert!(first["warning"].as_str().is_some_and(|text| text.contains(warning)), "{first}");
    let again = replay(&[]).expect(0);
    assert!(again.err.contains(warning), "{}", again.err);
    assert!(again.out.contains("does not say how many of them it discarded"), "{}", again.out);
    assert_eq!(count(), 2);
    let fresh = replay(&["--new-ids"]).expect(0);
    assert!(!fresh.err.contains("drops") && !fresh.out.contains("discarded"), "{}", fresh.err);
    assert_eq!(count(), 4);
    bus.runtime.block_on(bus.emulator.stop());
}

/// A dry run connects to no broker.
#[cfg(all(feature = "kafka", feature = "nats", feature = "rabbitmq", feature = "redis"))]
#[test]
fn a_replay_warns_of_every_other_sink_that_drops_duplicates_too() {
    let home = Home::with_outbox();
    let bus = "kind = 'servicebus'\nentity = 'a'\nconnection_string = 'Endpoint=sb://127.0.0.1:1;\
               SharedAccessKeyName=a;SharedAccessKey=SAS_KEY_VALUE;UseDevelopmentEmulator=true'";
    let kafka = "kind = 'kafka'\nbrokers = '127.0.0.1:1'";
    let redis = "kind = 'redis'\nurl = 'redis://127.0.0.1:1'";
    let stream = "kind = 'rabbitmq-stream'\nservers = ['rabbitmq-stream://a:a@127.0.0.1:1']\n\
                  stream = 'a'\nproducer = 'a'";
    for (sink, says) in [
        (bus, Some("with duplicate detection")),
        ("kind = 'nats'\nservers = ['nats://127.0.0.1:1']", Some("duplicate window")),
        (redis, Some("in the last 10m")),
        (&format!("{redis}\nseen_for = '0s'"), None),
        (kafka, None),
        (&format!("{kafka}\ntransactions = 'a'"), Some("with named transactions")),
        (stream, Some("the stream's latest")),
    ] {
        let config = format!("[source]\nkind = 'sqlite'\nurl = 'app.db'\n[[sink]]\n{sink}\n");
        home.write("postrider.toml", config);
        let dry = home.postrider(&["replay", "--from", "oldest", "--dry-run", "--json"]);
        let dry = dry.expect(0).json();
        let found =
            dry["warning"].as_str().map(|text| says.is_some_and(|says| text.contains(says)));
        assert_eq!(found, says.map(|_| true), "{sink}: {dry}");
    }
}

/// Where one message that does not fit holds up its whole range for ever, here one key waits.
#[test]
fn an_oversize_event_among_a_thousand_keys_is_parked_with_the_limit_and_all_others_flow() {
    let bus = Bus::start();
    let home = Home::with_outbox();
    bus.configure(&home);
    let mut events: Vec<NewEvent> =
        (0..KEYS).map(|n| event(&format!("k{n}"), "Before", 20)).collect();
    events.push(event("k500", "Large", 300 * 1024));
    events.extend((0..KEYS).map(|n| event(&format!("k{n}"), "After", 20)));
    events.push(event(&"x".repeat(129), "Long", 20));
    append(&home, &events);
    let relay = home.start(&["run"]);
    // All but the large event, the one behind it, and the one of the long key.
    eventually("everything else arrives", || {
        (bus.emulator.entity("orders").counts().messages >= 2 * KEYS as u64 - 1).then_some(())
    });
    let letters = eventually("they are parked", || {
        let letters = home.postrider(&["dead-letters", "list", "--json"]).expect(0).out;
        let lines: Vec<serde_json::Value> =
            letters.lines().map(|line| serde_json::from_str(line).expect("a JSON line")).collect();
        (lines.len() >= 3).then_some(lines)
    });
    let text = serde_json::to_string(&letters).expect("JSON");
    assert!(text.contains("262144") || text.contains("261632"), "the limit: {text}");
    assert!(text.contains("129 characters"), "{text}");
    let stored = bus.emulator.entity("orders").messages();
    assert_eq!(stored.len(), 2 * KEYS - 1);
    let of = |key: &str| {
        let mine = stored.iter().filter(|one| one.session_id.as_deref() == Some(key));
        mine.filter_map(|one| one.subject.clone()).collect::<Vec<String>>()
    };
    assert_eq!(of("k500"), ["Before"]);
    assert!((0..KEYS).filter(|n| *n != 500).all(|n| of(&format!("k{n}")) == ["Before", "After"]));
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
    bus.runtime.block_on(bus.emulator.stop());
}

#[cfg(feature = "postgres")]
#[test]
#[ignore = "needs: postgres"]
fn postgresqls_log_reaches_the_bus_once_and_in_order_although_the_slot_is_dropped() {
    use postrider_servers::postgres::{Options, Version};

    let server = Options::new(Version::V18).launch().expect("a server");
    let bus = Bus::start();
    let home = Home::new();
    let source = format!("kind = 'postgres-wal'\nurl = '{}'", server.url("postgres", "postgres"));
    let sink = format!(
        "kind = 'servicebus'\nconnection_string = '{}'\nentity = 'orders'\nfrom = 'oldest'",
        bus.emulator.connection_string()
    );
    let config = format!("[source]\n{source}\n[[sink]]\n{sink}\n[admin]\nlisten = 'off'");
    home.write("postrider.toml", config);
    home.postrider(&["init"]).expect(0);
    let append = |event_type: &str| {
        let sql = format!("SELECT postrider.append('k', 'orders', '{event_type}', '{{}}')");
        server.psql("postgres", &sql).expect("appended");
    };
    let list_arrived = || {
        let messages = bus.emulator.entity("orders").messages();
        messages.iter().filter_map(|one| one.subject.clone()).collect::<Vec<String>>()
    };
    let wait_for = |event_type: &str| {
        eventually(event_type, || list_arrived().iter().any(|one| one == event_type).then_some(()));
    };
    for (before, during) in [("Before", "Streamed"), ("Missed", "After")] {
        append(before);
        let relay = home.start(&["run"]);
        wait_for(before);
        append(during);
        wait_for(during);
        relay.send_signal(Signal::TERM);
        assert_eq!(relay.wait_for_exit(), Some(0));
        let sql = "SELECT pg_drop_replication_slot('postrider_outbox_db5')";
        eventually("the slot is dropped", || server.psql("postgres", sql).ok());
    }
    assert_eq!(list_arrived(), ["Before", "Streamed", "Missed", "After"]);
    bus.runtime.block_on(bus.emulator.stop());
}

#[test]
fn settings_are_reported_at_the_key_that_they_name() {
    let home = Home::new();
    let refused = |more: &str, part: &str| {
        home.write(
            "postrider.toml",
            format!(
                "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n[[sink]]\n\
                 kind = \"servicebus\"\n{more}\n"
            ),
        );
        home.postrider(&["config", "check"]).expect(2).expect_stderr(&[part]);
    };
    refused("entity = \"q\"", "sink[0].connection_string: is missing");
    refused(
        "connection_string = \"SharedAccessKeyName=a;SharedAccessKey=hunter2\"\nentity = \"q\"",
        "sink[0].connection_string: Endpoint is missing",
    );
    refused(
        "connection_string = \"Endpoint=sb://h;SharedAccessKeyName=a;SharedAccessKey=b\"",
        "sink[0].entity: ",
    );
    let namespace = "auth = \"entra\"\nnamespace = \"h\"\nentity = \"q\"";
    refused(namespace, "sink[0].credential: is missing");
    let application = format!("{namespace}\ncredential = \"client-secret\"");
    refused(&application, "sink[0].tenant_id: is missing");
    let key = "connection_string = \"Endpoint=sb://h;SharedAccessKeyName=a;SharedAccessKey=b\"";
    refused(&format!("{key}\nentity = \"q\"\nclient_id = \"a\""), "sink[0].client_id");
    if cfg!(not(feature = "entra")) {
        let whole = format!("{namespace}\ncredential = \"azure-cli\"");
        refused(&whole, "sink[0].auth: this build can't sign in with Microsoft Entra ID");
    }
    refused(
        "connection_string = \"Endpoint=sb://h\"\nentity = \"q\"\ndedup_window = \"8d\"",
        "sink[0].dedup_window",
    );
}
