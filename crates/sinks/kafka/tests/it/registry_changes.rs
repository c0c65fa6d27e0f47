//! Changes a subject's schema while events flow.
//!
//! Invariant: a reader gets each event as its own type with its own values, or the event is parked.

use std::collections::{BTreeMap, HashMap};

use apache_avro::Schema;
use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::types::Value as Avro;
use postrider_core::{ErrorKind, Outcome};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::registry::{build, open, start};
use crate::{publish, read_stored};

/// Each record's name and fields. All fields are numbers with a default, so most events would also
/// fit another record.
type Version = Vec<(String, Vec<String>)>;
type Values = BTreeMap<String, i64>;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Layout {
    Union,
    Envelope,
    Protobuf,
}

fn format_schema(layout: Layout, version: &Version) -> String {
    let to_field = |name| json!({"name": name, "type": "long", "default": 0});
    let records = version.iter().map(|(name, fields)| {
        let fields = Value::from_iter(fields.iter().map(to_field));
        json!({"type": "record", "name": name, "fields": fields})
    });
    let union = Value::from_iter(records);
    match layout {
        Layout::Union => union.to_string(),
        Layout::Envelope => {
            let fields = [json!({"name": "event", "type": union})];
            json!({"type": "record", "name": "Envelope", "fields": fields}).to_string()
        }
        Layout::Protobuf => {
            version.iter().map(|(name, _)| format!("message {name} {{}} ")).collect()
        }
    }
}

fn change(version: &mut Version, step: usize, random: &mut StdRng) {
    let at = random.random_range(0..version.len());
    match if step == 1 { 0 } else { random.random_range(0..6) } {
        0 => version.push((format!("R{step}"), version[at].1.clone())),
        1 => version[at].0 = format!("R{step}"),
        2 => version.shuffle(random),
        3 => version[at].1.push(format!("f{step}")),
        4 => version[at].1[0] = format!("f{step}"),
        _ => version[at].1.shuffle(random),
    }
}

/// Returns the index of the record, and the values that are not defaults.
fn decode(layout: Layout, schema: &str, mut data: &[u8]) -> (usize, Values) {
    if layout == Layout::Protobuf {
        // An index is in zigzag encoding, and a single zero stands for the first message.
        let (index, payload) = match data {
            [0, payload @ ..] => (0, payload),
            [2, index, payload @ ..] => (usize::from(index / 2), payload),
            _ => panic!("{data:?}"),
        };
        return (index, serde_json::from_slice(&payload[1..]).expect("JSON"));
    }
    let schema = Schema::parse_str(schema).expect("a schema");
    let mut read = GenericDatumReader::builder(&schema)
        .build()
        .expect("a reader")
        .read_value(&mut data)
        .expect("Avro");
    if let Avro::Record(fields) = &mut read {
        read = fields.remove(0).1;
    }
    let Avro::Union(index, record) = read else { panic!("{read:?}") };
    let Avro::Record(fields) = *record else { panic!("{record:?}") };
    let to_number = |(name, value)| match value {
        Avro::Long(number) if number != 0 => Some((name, number)),
        _ => None,
    };
    (index as usize, fields.into_iter().filter_map(to_number).collect())
}

async fn play(layout: Layout, seed: u64) {
    let (broker, registry) = start().await;
    let sink = open(&broker, &registry, "");
    let mut random = StdRng::seed_from_u64(seed);
    let mut version: Version = vec![("R0".into(), vec!["f0".into()])];
    let (mut versions, mut known, mut sent) = (HashMap::new(), Version::new(), HashMap::new());
    for step in 0..25 {
        if step > 0 {
            change(&mut version, step, &mut random);
        }
        let kind = if layout == Layout::Protobuf { "PROTOBUF" } else { "AVRO" };
        let id = registry.register("*", kind, &format_schema(layout, &version));
        versions.insert(id, version.clone());
        known.extend(version.clone());
        // Events of former versions are still pending, and one type is not registered yet.
        known.extend((step == 1).then(|| ("Unknown".into(), vec!["f0".into()])));
        let drawn = [&version, &version, &known, &known]
            .map(|it| it.choose(&mut random).expect("a record"));
        for (number, record @ (name, fields)) in drawn.into_iter().enumerate() {
            let values = Values::from_iter(
                fields.iter().map(|it| (it.clone(), random.random_range(1..999))),
            );
            let payload = match layout {
                Layout::Union => json!(values).to_string(),
                Layout::Envelope => json!({"event": values}).to_string(),
                Layout::Protobuf => format!("\n{}", json!(values)),
            };
            let event = [build(&format!("{step}-{number}"), name, &payload)];
            match &publish(&sink, &event).await[0] {
                Outcome::Confirmed => _ = sent.insert(event[0].event.id(), (name.clone(), values)),
                Outcome::Failed(error) if error.kind() == ErrorKind::Permanent => {
                    assert!(!version.contains(record), "{layout:?} {seed}: {error:?}");
                }
                other => panic!("{layout:?} {seed}: {other:?}"),
            }
        }
    }
    let stored = read_stored(&broker).await;
    assert_eq!(stored.len(), sent.len());
    for message in stored {
        let version =
            &versions[&u32::from_be_bytes(message.payload[1..5].try_into().expect("an id"))];
        let (index, values) =
            decode(layout, &format_schema(layout, version), &message.payload[5..]);
        assert_eq!((version[index].0.clone(), values), sent[&message.id], "{layout:?} {seed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_event_keeps_its_type_and_values_while_its_subject_changes() {
    for layout in [Layout::Union, Layout::Envelope, Layout::Protobuf] {
        for seed in 0..3 {
            play(layout, seed).await;
        }
    }
}
