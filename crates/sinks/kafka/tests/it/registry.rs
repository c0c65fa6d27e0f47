//! The sink with a mock schema registry.

use std::sync::Arc;

use postrider_conformance::samples::{key, record};
use postrider_core::{
    ContentType, ErrorKind, EventType, NewEvent, Outcome, PartitionId, Publish, Record, Sink, Topic,
};
use postrider_servers::fixtures::kafka::Record as _;
use postrider_servers::kafka::Tenant;
use postrider_servers::schema_registry::{Fault, REFUSAL, SchemaRegistry, frame};
use postrider_servers::tokens::{CLIENT_SECRET, SUBJECT, TokenService};
use postrider_settings::from_toml;
use postrider_sink_kafka::Kafka;

use crate::{
    PATIENCE, SHORT, TOPIC, are_all_confirmed, assert_in_order, broker, config, confirm, deliver,
    expect_first_failed, fail, ids, publish, read_records, read_stored, read_stored_ids, sink,
};

const BY_RECORD: &str = "registry_subjects = 'record'";
const AVRO: &str = r#"{"type":"record","name":"Placed","fields":[{"name":"total","type":"long"}]}"#;
const JSON: &str = r#"{"type":"object","properties":{"total":{"type":"integer"}}}"#;
const FITS: &str = r#"{"total":5}"#;
const MISFIT: &str = r#"{"total":"five"}"#;

pub(crate) async fn start() -> (Tenant, SchemaRegistry) {
    (broker().await, SchemaRegistry::start().expect("a port"))
}

pub(crate) fn open(broker: &Tenant, registry: &SchemaRegistry, more: &str) -> Arc<Kafka> {
    let mut config = config(broker);
    let settings = format!("registry_url = '{}'\n{more}", registry.url());
    config.registry = from_toml(&settings).expect("well-formed");
    sink(&config)
}

/// An empty payload makes a tombstone.
pub(crate) fn build(name: &str, event_type: &str, payload: &str) -> Record {
    let media = if payload.is_empty() { "application/x-tombstone" } else { "application/json" };
    let event = || {
        NewEvent::builder(key(name), Topic::new(TOPIC)?, EventType::new(event_type)?)
            .payload(ContentType::new(media)?, payload.to_owned())
            .build()
    };
    record(event().expect("within the limits"), 0)
}

#[track_caller]
fn assert_waiting(outcomes: &[Outcome], code: &str) {
    let error = expect_first_failed(outcomes);
    assert!(matches!(error.kind(), ErrorKind::Throttled { .. }), "{error:?}");
    assert_eq!(error.code_id(), Some(code), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fault_or_a_missing_subject_holds_back_its_key_while_known_subjects_flow() {
    let (broker, registry) = start().await;
    registry.register("Placed", "AVRO", AVRO);
    let sink = open(&broker, &registry, BY_RECORD);
    let mut sent = vec![build("other", "Placed", FITS)];
    confirm(&sink, &sent[0]).await;
    let mut waiting = Vec::new();
    for (fault, code) in [
        (Some(Fault::Stopped), "registry.unavailable"),
        (Some(Fault::Hung), "registry.unavailable"),
        (Some(Fault::Status(503)), "registry.unavailable"),
        (Some(Fault::Status(429)), "registry.unavailable"),
        (Some(Fault::Status(401)), "registry.login"),
        (Some(Fault::Status(409)), "registry.schema"),
        (None, "registry.schema"),
    ] {
        registry.set_fault(fault);
        let new = &*format!("New{}", sent.len());
        let records = [(new, new), (new, "Placed"), ("other", "Placed")];
        let records = records.map(|(name, event_type)| build(name, event_type, FITS));
        let partition = PartitionId::numbered(0, 1);
        let time = if fault == Some(Fault::Hung) { SHORT * 2 } else { PATIENCE };
        let outcomes = sink.publish(Publish::new(&partition, &records).within(time)).await;
        assert_waiting(&outcomes[..2], code);
        assert!(are_all_confirmed(&outcomes[2..]), "{fault:?}: {outcomes:?}");
        waiting.extend_from_slice(&records[..2]);
        sent.extend_from_slice(&records[2..]);
    }
    assert_eq!(read_stored_ids(&broker).await, ids(&sent));
    registry.register("New*", "AVRO", AVRO);
    deliver(&sink, &waiting).await;
    assert_in_order(&read_stored_ids(&broker).await, &[sent, waiting].concat());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misfit_is_permanent_names_its_field_and_holds_back_its_key() {
    let (broker, registry) = start().await;
    let mut sent = Vec::new();
    for (schema_type, schema) in [("AVRO", AVRO), ("JSON", JSON)] {
        registry.register("Placed", schema_type, schema);
        let records = [("b", FITS), ("a", FITS), ("a", MISFIT), ("a", FITS), ("a", MISFIT)];
        let records = records.map(|(name, payload)| build(name, "Placed", payload));
        let outcomes = publish(&open(&broker, &registry, BY_RECORD), &records).await;
        assert!(are_all_confirmed(&outcomes[..2]), "{outcomes:?}");
        let error = expect_first_failed(&outcomes[2..]);
        assert_eq!(error.kind(), ErrorKind::Permanent);
        assert!(error.chain().contains("total") && !error.chain().contains("five"), "{error:?}");
        sent.extend_from_slice(&records[..2]);
    }
    assert_in_order(&read_stored_ids(&broker).await, &sent);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_that_was_just_registered_is_used_instead_of_parking() {
    let (broker, registry) = start().await;
    let sink = open(&broker, &registry, BY_RECORD);
    let old = registry.register("Placed", "AVRO", AVRO);
    confirm(&sink, &build("a", "Placed", FITS)).await;
    let new = registry.register("Placed", "AVRO", &AVRO.replace("long", "string"));
    confirm(&sink, &build("a", "Placed", MISFIT)).await;
    let payloads = Vec::from_iter(read_stored(&broker).await.into_iter().map(|it| it.payload));
    assert_eq!(payloads, [frame(old, &[10]), frame(new, b"\x08five")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_record_takes_every_type_and_each_type_fetches_the_schema_once() {
    let (broker, registry) = start().await;
    registry.register("*", "AVRO", AVRO);
    let sink = open(&broker, &registry, "");
    for event_type in ["Paid", "Paid", "Placed", "Shipped", "Shipped", "Paid"] {
        confirm(&sink, &build("a", event_type, FITS)).await;
    }
    assert_eq!(registry.list_requests().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misfit_waits_during_an_outage() {
    let (broker, registry) = start().await;
    registry.register("Placed", "AVRO", AVRO);
    let sink = open(&broker, &registry, BY_RECORD);
    confirm(&sink, &build("a", "Placed", FITS)).await;
    registry.set_fault(Some(Fault::Stopped));
    let records = [MISFIT, FITS].map(|payload| build("a", "Placed", payload));
    assert_waiting(&publish(&sink, &records).await, "registry.unavailable");
    confirm(&sink, &build("b", "Placed", FITS)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sink_logs_in_with_a_password_or_with_a_token_that_it_renews() {
    let (broker, registry) = start().await;
    registry.register("*", "AVRO", AVRO);
    let event = build("a", "Placed", FITS);
    let basic = "registry_user = 'a'\nregistry_password = 'b'";
    confirm(&open(&broker, &registry, basic), &event).await;
    let tokens = TokenService::start(PATIENCE * 10).unwrap();
    let oauth = format!(
        "registry_user = '{SUBJECT}'\nregistry_password = '{CLIENT_SECRET}'\n\
         registry_token_url = '{}/token'\nregistry_ca_file = {:?}",
        tokens.url(),
        tokens.ca_file()
    );
    let mut once = Some(Fault::Status(401));
    registry.choose_faults(move |_| once.take());
    deliver(&open(&broker, &registry, &oauth), &[event]).await;
    let requests = registry.list_requests();
    let logins = Vec::from_iter(requests.iter().map(|it| it.0.header("authorization")));
    let [first, second] = [0, 1].map(|at| format!("Bearer {}", tokens.issued()[at]));
    assert_eq!(logins, ["Basic YTpi", first.as_str(), second.as_str()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_strategy_names_its_subject() {
    let (broker, registry) = start().await;
    let topic = broker.name(TOPIC);
    for (strategy, subject) in [
        ("topic", format!("{topic}-value")),
        ("record", "shop.Placed".to_owned()),
        ("topic-record", format!("{topic}-shop.Placed")),
    ] {
        let id = registry.register(&subject, "JSON", JSON);
        let more = format!("registry_subjects = '{strategy}'\nregistry_record = 'shop.{{type}}'");
        confirm(&open(&broker, &registry, &more), &build("a", "Placed", FITS)).await;
        let stored = read_stored(&broker).await.pop().unwrap();
        assert_eq!((&*stored.key, stored.payload), ("a", frame(id, FITS.as_bytes())));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tables_key_and_value_are_registered_as_avro_and_a_tombstone_stays_null() {
    let (broker, registry) = start().await;
    let [row_key, value] = [("Key", false), ("Value", true)].map(|(name, is_optional)| {
        let field = format!(r#"{{"type":"int32","optional":{is_optional},"field":"id"}}"#);
        let schema = format!(r#"{{"type":"struct","fields":[{field}],"name":"shop.{name}"}}"#);
        format!(r#"{{"schema":{schema},"payload":{{"id":7}}}}"#)
    });
    let changes = [build(&row_key, "orders.insert", &value), build(&row_key, "orders.delete", "")];
    registry.choose_faults(|it| it.target.ends_with("/versions").then_some(Fault::Status(409)));
    let error = fail(&open(&broker, &registry, ""), &changes[0]).await;
    assert!(error.kind() != ErrorKind::Permanent && error.chain().contains(REFUSAL), "{error:?}");
    registry.set_fault(None);
    deliver(&open(&broker, &registry, ""), &changes).await;
    let subjects = ["key", "value"].map(|side| format!("{}-{side}", broker.name(TOPIC)));
    assert_eq!(registry.list_subjects(), subjects);
    let stored = read_records(&broker, TOPIC).await;
    assert!(stored.iter().all(|it| it.key().unwrap() == frame(1, &[14])), "{stored:?}");
    let values = Vec::from_iter(stored.iter().map(|it| it.payload().map(<[u8]>::to_vec)));
    assert_eq!(values, [Some(frame(2, &[2, 14])), None]);
}
