//! The settings `headers`, `properties`, `names` and `body`.

use std::collections::BTreeMap;

use postrider_core::{ErrorKind, Result, Secret};
use postrider_encoding::{Composer, HeaderRules, MessageConfig, Names};
use serde_json::{Value, json};

use super::*;

const NAMED: HeaderRules<'_> = HeaderRules {
    reserved: &["x-death"],
    escaped: Some(&["ce_*", "x-death"]),
    attribute_prefix: "ce_",
};

fn table(pairs: &[(&str, &str)]) -> BTreeMap<String, Secret> {
    pairs.iter().map(|(name, text)| ((*name).into(), Secret::new(*text))).collect()
}

fn build(config: &MessageConfig) -> Result<Composer> {
    Composer::new(Encoder::from_settings(Encoding::Plain, None)?, config, NAMED)
}

fn record_with(topic: &str, names: &[&str]) -> Record {
    let mut headers = Headers::new();
    names.iter().for_each(|name| headers.insert(name, "own").expect("valid"));
    let event = NewEvent::builder(
        "a.b".parse().expect("valid"),
        topic.parse().expect("valid"),
        "T".parse().expect("valid"),
    );
    record(event.headers(headers).build().expect("valid").identified(|| EventId::from_uuid(ID)))
}

fn list_headers(composer: &Composer, record: &Record) -> Vec<String> {
    let headers = composer.compose(record).expect("valid").headers;
    headers.iter().map(|(name, value)| format!("{name}={value}")).collect()
}

#[test]
fn a_template_replaces_the_events_header_and_is_left_out_without_its_source() {
    let headers = table(&[("a", "{id} {time}"), ("b", "x{header.absent}"), ("c", "{topic}:{key}")]);
    let composer = build(&MessageConfig::new().headers(headers)).unwrap();
    assert_eq!(
        list_headers(&composer, &record_with("t", &["b", "C", "d"])),
        [&format!("a={ID} 2023-01-02T15:04:05.123Z"), "c=t:a.b", "d=own"]
    );
}

#[test]
fn a_name_is_sent_as_given_unless_the_sink_or_its_broker_writes_it() {
    let record = record_with("t", &["ce_id", "ce_tenant", "X-Death", "postrider-id"]);
    let kept = |encoding, names, escaped| {
        let encoder = Encoder::from_settings(encoding, None).unwrap();
        let rules = HeaderRules { escaped, ..NAMED };
        let composer = Composer::new(encoder, &MessageConfig::new().names(names), rules).unwrap();
        let mut headers = list_headers(&composer, &record);
        headers.retain(|header| !header.starts_with("postrider-header-"));
        headers.join(" ")
    };
    for escaped in [NAMED.escaped, None] {
        assert_eq!(kept(Encoding::Plain, Names::Escaped, escaped), "");
        assert_eq!(kept(Encoding::Plain, Names::AsGiven, escaped), "ce_id=own ce_tenant=own");
        assert_eq!(kept(Encoding::CloudEventsBinary, Names::AsGiven, escaped), "ce_tenant=own");
    }
}

#[test]
fn only_a_legal_topic_stands_in_a_subject_as_given() {
    let composer = build(&MessageConfig::new().names(Names::AsGiven)).unwrap();
    let template = Template::parse("{topic}.{key}").unwrap();
    for (topic, expected) in [("order:ä", "order:ä.a%2Eb"), ("a.*", "a.%2A.a%2Eb")] {
        let event = record_with(topic, &[]).event;
        let subject = composer.render_subject(&template, &event, |name| !name.contains('*'));
        assert_eq!(subject.unwrap(), expected);
    }
}

#[test]
fn a_template_that_could_change_a_messages_structure_is_refused() {
    for body in [r#"{"a":{payload}}"#, r#"{{"a":{key}}}"#, r#"["{payload}"]"#, r#"["\{key}"]"#] {
        assert_eq!(build(&MessageConfig::new().body(body)).unwrap_err().key(), Some("body"));
    }
    for pair in [("a", "b\r\nc: d"), ("a:", "b"), ("X-Death", "b"), ("a", "{payload}")] {
        let error = build(&MessageConfig::new().headers(table(&[pair]))).unwrap_err();
        assert_eq!(error.key(), Some("headers"));
    }
    let composer = build(&MessageConfig::new()).unwrap();
    assert!(composer.with_properties(&table(&[("message_id", "a")]), &["type"]).is_err());
}

#[test]
fn a_body_takes_only_json_and_leaves_a_tombstone_alone() {
    let composer = build(&MessageConfig::new().body("[{payload}]")).unwrap();
    let compose = |content_type, payload: &[u8]| {
        let record = record(event("k", content_type, payload));
        composer.compose(&record).map(|it| it.message.body).map_err(|error| error.kind())
    };
    assert_eq!(compose("text/plain", b" 1.50\n"), Ok("[ 1.50\n]".into()));
    assert_eq!(compose("application/json", b"1,2"), Err(ErrorKind::Permanent));
    assert_eq!(compose("application/x-tombstone", b""), Ok(Bytes::new()));
}

proptest! {
    #[test]
    fn any_key_stays_one_string_of_the_body(key in r#"["\\{}a-zä😀,:]{1,40}"#) {
        let body = r#"{{"key":"{key}","none":"{header.none}","headers":{headers}}}"#;
        let composer = build(&MessageConfig::new().body(body)).unwrap();
        let record = record(event(&key, "application/json", b"{}"));
        let body = composer.compose(&record).unwrap().message.body;
        let headers = Value::from_iter(record.event.headers().iter());
        let expected = json!({"key": key, "none": "", "headers": headers});
        prop_assert_eq!(serde_json::from_slice::<Value>(&body).unwrap(), expected);
    }

    #[test]
    fn by_default_a_subject_is_escaped(topic in "[a-c._: ä*-]{1,8}") {
        let template = Template::parse("x.{topic}").unwrap();
        let event = record_with(&topic, &[]).event;
        let composer = build(&MessageConfig::new()).unwrap();
        let subject = composer.render_subject(&template, &event, |_| true);
        prop_assert_eq!(subject.unwrap(), template.render(&event, Escape::Subject).unwrap());
    }
}
