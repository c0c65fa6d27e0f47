//! What the release has noted at a broker still keeps this build from sending an event twice.

use postrider_servers::fixtures::{block_on, rabbitmq::Client};
use postrider_servers::kafka::Tenant;
use postrider_servers::wait::DEADLINE;
use postrider_servers::{rabbitmq, redis};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};
use uuid::Uuid;

use crate::harness::Home;
use crate::releases::build::prepare_program;
use crate::releases::source::{Event, KEYS, Source};
use crate::releases::sqlite::Sqlite;

/// The event that only this build sends.
const LAST: Event = Event { key: "a", number: 999 };
const EXPECTED: usize = KEYS.len() + 1;

/// The release delivers some events and loses its checkpoints, as in a crash. This build then
/// delivers them again, and one more.
fn deliver_twice(sink: &str) {
    let home = Home::new();
    let old = std::env::var_os("POSTRIDER_OLD_BINARY").expect("the release's binary");
    let new = env!("CARGO_BIN_EXE_postrider").into();
    let run = |binary, args: &[&str]| {
        let output = prepare_program(binary, &home).args(args).output().expect("started");
        assert!(output.status.success(), "{args:?}: {output:?}");
    };
    let source = "kind = 'sqlite'\nurl = 'app.db'\npartitions = 1";
    home.write("postrider.toml", format!("[source]\n{source}\n[[sink]]\n{sink}"));
    run(&old, &["init"]);
    Sqlite(&home).append(&Event::list(1, &KEYS));
    let before = Sqlite(&home).dump();
    run(&old, &["run", "--once"]);
    for file in ["app.db", "app.db-wal", "app.db-shm"] {
        let _ = std::fs::remove_file(home.path(file));
    }
    Sqlite(&home).execute(&before);
    run(&new, &["init"]);
    Sqlite(&home).append(&[LAST]);
    run(&new, &["run", "--once"]);
}

#[test]
#[ignore = "needs a release's binary"]
fn redis_keeps_the_ids_that_it_has_seen() {
    let server = redis::Redis::start("appendonly yes\nappendfsync always").expect("a server");
    deliver_twice(&format!("kind = 'redis'\nurl = '{}'\nstream = 'events'", server.url()));
    assert_eq!(server.ask("XLEN events").expect("counted"), EXPECTED.to_string());
}

#[test]
#[ignore = "needs a release's binary"]
fn a_stream_of_rabbitmq_keeps_its_publishing_ids() {
    let server = rabbitmq::RabbitMq::start("").expect("a server");
    let client = block_on(Client::connect(&server.url())).expect("connected");
    block_on(client.declare_stream("events")).expect("declared");
    let keys = "kind = 'rabbitmq-stream'\nstream = 'events'\nproducer = 'shop'";
    deliver_twice(&format!("{keys}\nservers = ['{}']", server.stream_url()));
    assert_eq!(block_on(client.read_stream("events")).expect("read").len(), EXPECTED);
}

#[test]
#[ignore = "needs a release's binary"]
fn kafka_keeps_the_notes_of_its_transactions() {
    let broker = Tenant::join_shared().expect("a broker");
    let [topic, notes, name] = ["events", "notes", "shop"].map(|name| broker.name(name));
    broker.admin().create_topic(&topic, 1, &[]).expect("created");
    broker.admin().create_topic(&notes, 1, &[("retention.ms", "-1")]).expect("created");
    deliver_twice(&format!(
        "kind = 'kafka'\nbrokers = '{}'\ntopic = '{topic}'\ntransactions = '{name}'\n\
         transactions_topic = '{notes}'",
        broker.address
    ));
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", broker.address.to_string());
    config.set("group.id", Uuid::now_v7()).set("enable.partition.eof", "true");
    let consumer: BaseConsumer = config.create().expect("a consumer");
    let mut start = TopicPartitionList::new();
    start.add_partition_offset(&topic, 0, Offset::Beginning).expect("added");
    consumer.assign(&start).expect("assigned");
    // The end of the partition arrives as an error.
    let records = std::iter::from_fn(|| consumer.poll(DEADLINE)?.ok());
    assert_eq!(records.filter(|record| record.payload().is_some()).count(), EXPECTED);
}
