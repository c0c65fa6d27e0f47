//! Compares the partition that a key goes to with the choice of Kafka's Java client.
//!
//! Invariant: an application that produces or looks up keys with Java's default partitioner finds
//! each key where the sink puts it.

use std::collections::HashMap;
use std::sync::LazyLock;

use flate2::read::GzDecoder;
use postrider_core::{Record, Secret};
use rdkafka::message::Message;

use crate::{
    TOPIC, are_all_confirmed, config, empty_broker, make_topic, one, publish, read_records, sink,
};

/// Java's `toPositive(murmur2(key))` and the key, for 10,000 of them, 6,966 beyond ASCII. Made once
/// with `kafka.partitioner.default.murmur2` of kafka-python 3.0.12 from random keys; that function
/// gives the values of Kafka's own `UtilsTest` (`foobar`: -790332482, `abc`: 479470107).
static GOLDEN: LazyLock<String> = LazyLock::new(|| {
    let compressed: &[u8] = include_bytes!("../data/murmur2.tsv.gz");
    std::io::read_to_string(GzDecoder::new(compressed)).expect("compressed text")
});

fn golden_hashes() -> Vec<(u32, &'static str)> {
    let line = |line: &'static str| {
        let (hash, key) = line.split_once('\t').expect("a hash and a key");
        (hash.parse().expect("a number"), key)
    };
    GOLDEN.lines().map(line).collect()
}

async fn assert_partitions(count: u32, keys: &[(u32, &str)]) {
    let broker = empty_broker().await;
    make_topic(&broker, TOPIC, i32::try_from(count).expect("few"), &[]);
    let mut settings = config(&broker);
    // One request for each partition costs the broker less than thousands.
    settings.librdkafka.insert("linger.ms".into(), Secret::new("200"));
    let events: Vec<Record> = keys.iter().zip(0..).map(|((_, key), n)| one(key, n)).collect();
    assert!(are_all_confirmed(&publish(&sink(&settings), &events).await));
    let mut found = HashMap::new();
    for message in read_records(&broker, TOPIC).await {
        let key = String::from_utf8(message.key().expect("a key").to_vec()).expect("text");
        assert_eq!(found.insert(key, message.partition()), None, "each key was sent once");
    }
    assert_eq!(found.len(), keys.len());
    for (hash, key) in keys {
        let expected = i32::try_from(hash % count).expect("few");
        assert_eq!(found.get(*key), Some(&expected), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_keys_go_where_java_puts_them() {
    let keys = golden_hashes();
    assert_eq!(keys.len(), 10_000);
    assert!(keys.iter().filter(|(_, key)| !key.is_ascii()).count() > 5_000);
    assert_partitions(101, &keys).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_few_partitions_are_chosen_as_by_java() {
    for count in [1, 3, 12] {
        assert_partitions(count, &golden_hashes()[7_000..7_500]).await;
    }
}
