//! Streams that would lose acknowledged events.
//!
//! Invariant: such a stream gets no event until it is corrected, or its risk is accepted.

use std::time::Duration;

use async_nats::jetstream::stream::{Config, DiscardPolicy, RetentionPolicy, StorageType};
use async_nats::jetstream::{Context, consumer::pull};
use futures_util::StreamExt;
use postrider_conformance::samples::{fresh_id, key, record};
use postrider_core::{ErrorKind, EventType, NewEvent, Outcome, Record, Secret, Sink, Topic};
use postrider_servers::nats::{Nats as Server, Version};
use postrider_sink_nats::{Nats, NatsConfig};

use crate::chains::{apply, replicate, send, start_cluster};
use crate::deployments::{find_ports, wait_until};
use crate::{
    STREAM, catch_all_stream, config, confirm, connect_admin, fail, one, publish, sink, start,
    start_server_with,
};

fn configure(server: &Server) -> NatsConfig {
    config(server.url()).timeout(Duration::from_secs(30))
}

pub(crate) fn accept(mut config: NatsConfig, code: &str) -> NatsConfig {
    config.accept.push(code.to_owned());
    config
}

fn to_topic(own_key: &str, topic: &str) -> Record {
    let topic = Topic::new(topic).expect("valid");
    let event = NewEvent::builder(key(own_key), topic, EventType::new("E").expect("valid"));
    record(event.id(fresh_id()).build().expect("valid"), 0)
}

fn ring_buffer() -> Config {
    Config { max_messages: 200, discard: DiscardPolicy::Old, ..catch_all_stream() }
}

fn for_subject(name: &str, subject: &str, config: Config) -> Config {
    Config { name: name.into(), subjects: vec![subject.into()], ..config }
}

/// Returns how many messages a stream has acknowledged, whether it has kept them or not.
async fn count(context: &Context, stream: &str) -> u64 {
    context.get_stream(stream).await.expect("the stream").cached_info().state.last_sequence
}

async fn replace(context: &Context, config: Config) {
    // The first time there is none.
    let _ = context.delete_stream(&config.name).await;
    // The server may still be removing the old stream's folder.
    wait_until("a stream", async || context.create_stream(config.clone()).await.is_ok()).await;
}

async fn expect_refusal(sink: &Nats, record: &Record, code: &str) {
    let error = fail(sink, record).await;
    assert_eq!((error.kind(), error.code_id()), (ErrorKind::Transient, Some(code)), "{error}");
    assert!(error.is_unsafe_destination() && error.chain().contains("accept = "), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsafe_stream_gets_events_once_it_is_corrected() {
    for version in Version::ALL {
        let (server, context) = start(version, "").await;
        let good = catch_all_stream;
        for (stream, code) in [
            (ring_buffer(), "nats.discard"),
            (Config { max_bytes: 1 << 20, discard: DiscardPolicy::Old, ..good() }, "nats.discard"),
            (Config { max_messages_per_subject: 9, ..good() }, "nats.discard"),
            (Config { retention: RetentionPolicy::WorkQueue, ..ring_buffer() }, "nats.discard"),
            (Config { retention: RetentionPolicy::Interest, ..good() }, "nats.retention"),
            (Config { storage: StorageType::Memory, ..good() }, "nats.storage"),
        ] {
            replace(&context, stream).await;
            let base = configure(&server);
            let configs = [base.clone().stream(STREAM), base.clone().subject("events.all"), base];
            let sinks = configs.each_ref().map(sink);
            for (config, careful) in configs.iter().zip(&sinks) {
                expect_refusal(careful, &one("a", 1), code).await;
                assert_eq!(careful.check().await.expect_err(code).code_id(), Some(code));
                assert_eq!(careful.examine().await.unwrap()[0].code_id(), Some(code));
                let other_risk = sink(&accept(config.clone(), "nats.replicas"));
                expect_refusal(&other_risk, &one("a", 1), code).await;
            }
            assert_eq!(count(&context, STREAM).await, 0, "{code}");
            let bold = sink(&accept(configure(&server), code));
            bold.check().await.expect("accepted");
            confirm(&bold, &one("b", 1)).await;

            replace(&context, Config { retention: RetentionPolicy::WorkQueue, ..good() }).await;
            for careful in &sinks {
                confirm(careful, &one("a", 1)).await;
            }
            assert_eq!(count(&context, STREAM).await, 3, "{code}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsafe_stream_holds_up_only_its_own_events_and_their_keys() {
    for version in Version::ALL {
        let server = start_server_with(version, "").await;
        let context = connect_admin(&server.url()).await;
        replace(&context, for_subject("GOOD", "events.good.*", catch_all_stream())).await;
        let sink = sink(&configure(&server).subject("events.{topic}.{key}"));
        let events = [("a", "good"), ("a", "ring"), ("b", "ring"), ("a", "good"), ("c", "good")];
        let events = events.map(|(key, topic)| to_topic(key, topic));
        assert_eq!(send(&sink, &events).await, "cRR-c");
        // A stream that appears later is inspected before its first event.
        replace(&context, for_subject("RING", "events.ring.*", ring_buffer())).await;
        sink.check().await.expect("only the events show which streams are used");
        assert_eq!(send(&sink, &events).await, "dRR-d");
        expect_refusal(&sink, &events[1], "nats.discard").await;
        assert_eq!(send(&sink, &[to_topic("d", "none"), to_topic("d", "ring")]).await, "R-");
        assert_eq!(count(&context, "RING").await, 0);
        let corrected = Config { discard: DiscardPolicy::New, ..ring_buffer() };
        context.update_stream(for_subject("RING", "events.ring.*", corrected)).await.unwrap();
        assert_eq!(send(&sink, &events).await, "dcccd");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_requests_for_a_stream_do_not_grow_with_the_keys_in_its_subjects() {
    let server = start_server_with(Version::New, "").await;
    let context = connect_admin(&server.url()).await;
    replace(&context, for_subject("GOOD", "events.good.*", catch_all_stream())).await;
    let client = async_nats::connect(server.url()).await.unwrap();
    let mut requests = client.subscribe("$JS.API.>").await.unwrap();
    // The answer shows that the server knows the subscription.
    client.request("$JS.API.INFO", "".into()).await.unwrap();
    requests.next().await.unwrap();
    let sink = sink(&configure(&server).subject("events.{topic}.{key}"));
    let events = (0..40).map(|n| to_topic(&format!("k{n}"), ["good", "none"][n % 2]));
    assert_eq!(send(&sink, &Vec::from_iter(events)).await, "cR".repeat(20));
    client.request("$JS.API.INFO", "".into()).await.unwrap();
    let before_end =
        requests.take_while(|one| std::future::ready(one.subject.as_str() != "$JS.API.INFO"));
    let subjects: Vec<_> = before_end.map(|one| one.subject.to_string()).collect().await;
    assert_eq!(
        subjects,
        ["$JS.API.STREAM.NAMES", "$JS.API.STREAM.INFO.GOOD", "$JS.API.STREAM.NAMES"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn with_interest_retention_each_subject_needs_a_consumer() {
    for version in Version::ALL {
        let server = start_server_with(version, "").await;
        let context = connect_admin(&server.url()).await;
        replace(&context, Config { retention: RetentionPolicy::Interest, ..catch_all_stream() })
            .await;
        let stream = context.get_stream(STREAM).await.unwrap();
        let subscribe = async |topic: &str| {
            let (durable_name, filter_subject) = (Some(topic.into()), format!("events.{topic}"));
            let consumer = pull::Config { durable_name, filter_subject, ..Default::default() };
            stream.create_consumer(consumer).await.expect("a consumer");
        };
        subscribe("orders").await;
        // An ephemeral consumer of every subject keeps no event for a receiver that is away.
        let inactive_threshold = Duration::from_secs(600);
        let ephemeral = pull::Config { inactive_threshold, ..Default::default() };
        stream.create_consumer(ephemeral).await.expect("a consumer");
        // Nor does a durable one that the server deletes when it is idle.
        let durable_name = Some("idle".into());
        let expiring = pull::Config { durable_name, inactive_threshold, ..Default::default() };
        stream.create_consumer(expiring).await.expect("a consumer");
        let sinks = [sink(&configure(&server)), sink(&configure(&server).stream(STREAM))];
        for sink in &sinks {
            sink.check().await.expect("some subjects are kept");
            assert_eq!(send(sink, &[to_topic("a", "orders"), to_topic("b", "bills")]).await, "cR");
            expect_refusal(sink, &to_topic("b", "bills"), "nats.retention").await;
        }
        subscribe("bills").await;
        for sink in &sinks {
            confirm(sink, &to_topic("b", "bills")).await;
        }
        let state = stream.get_info().await.unwrap().state;
        assert_eq!((state.messages, state.last_sequence), (4, 4));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_is_noticed_at_once_after_a_restart_and_soon_without_one() {
    let (mut server, context) = start(Version::New, "").await;
    let [restarted, running] = [(); 2].map(|()| sink(&configure(&server)));
    let is_refused = async |sink: &Nats| {
        let outcomes = publish(sink, &[one("a", 1)]).await;
        matches!(&outcomes[0], Outcome::Failed(error) if error.is_unsafe_destination())
    };
    confirm(&running, &one("a", 0)).await;
    context.update_stream(ring_buffer()).await.unwrap();
    wait_until("the change is noticed", async || is_refused(&running).await).await;

    context.update_stream(catch_all_stream()).await.unwrap();
    confirm(&restarted, &one("a", 0)).await;
    context.update_stream(ring_buffer()).await.unwrap();
    let before = count(&context, STREAM).await;
    server.stop().unwrap();
    server.start_again().unwrap();
    wait_until("the sink is back", async || is_refused(&restarted).await).await;
    assert_eq!(count(&connect_admin(&server.url()).await, STREAM).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_that_the_login_may_not_make_stops_nothing() {
    let settings = r#"jetstream { store_dir: store, domain: hub }
    no_auth_user: admin
    authorization { users: [
        { user: admin, password: a }
        { user: blind, password: a, permissions: { publish: "events.>" } }
        { user: names, password: a, permissions: { publish: ["events.>", "$JS.*.STREAM.NAMES"] } }
        { user: info, password: a, permissions: { publish: ["events.>", "$JS.API.STREAM.>"] } }
    ] }"#;
    let server = start_server_with(Version::New, settings).await;
    let context = connect_admin(&server.url()).await;
    replace(&context, ring_buffer()).await;
    let log_in = |user| configure(&server).user(user).password(Secret::new("a"));
    for user in ["blind", "names"] {
        for config in [log_in(user), log_in(user).stream(STREAM), log_in(user).domain("hub")] {
            assert_eq!(send(&sink(&config), &[one("a", 1), one("b", 2)]).await, "cc", "{user}");
        }
    }
    expect_refusal(&sink(&log_in("info")), &one("a", 1), "nats.discard").await;
    replace(&context, Config { retention: RetentionPolicy::Interest, ..catch_all_stream() }).await;
    let (durable_name, filter_subject) = (Some("other".into()), "events.other".into());
    let consumer = pull::Config { durable_name, filter_subject, ..Default::default() };
    context.create_consumer_on_stream(consumer, STREAM).await.unwrap();
    confirm(&sink(&log_in("info")), &one("a", 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_jetstream_cannot_name_still_gets_its_events() {
    let (server, context) = start(Version::New, "mappings { 'old.>': 'events.>' }").await;
    let sink = sink(&configure(&server).subject("old.{topic}"));
    for n in 0..4 {
        confirm(&sink, &one("a", n)).await;
    }
    assert_eq!(count(&context, STREAM).await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_replica_is_refused_in_a_cluster_but_not_on_a_single_leaf_node() {
    let (servers, context) = start_cluster(Version::New, &replicate(1, false)).await;
    let careful = sink(&configure(&servers[0]));
    expect_refusal(&careful, &one("a", 1), "nats.replicas").await;
    assert_eq!(count(&context, STREAM).await, 0);
    wait_until("three replicas", async || apply(&context, "UPDATE", &replicate(3, false)).await)
        .await;
    let event = [one("a", 1)];
    wait_until("the event is stored", async || send(&careful, &event).await != "R").await;

    let [port] = find_ports();
    let remotes = format!("remotes: [{{ url: 'nats://127.0.0.1:{port}' }}]");
    let (leaf, _) =
        start(Version::New, &format!("server_name: edge\nleafnodes {{ {remotes} }}")).await;
    confirm(&sink(&configure(&leaf)), &one("a", 1)).await;
}

#[cfg(feature = "kind")]
mod kind {
    use postrider_adapter::SinkAdapter;
    use postrider_settings::{Lookup, Place, Reader, Section, Settings};
    use postrider_sink_nats::kind::NatsKind;

    use super::*;

    fn read_section(server: &Server, keys: &str) -> Section {
        let text = format!("servers = ['{}']\ntimeout = '30s'\n{keys}", server.url());
        let mut reader = Reader::new(&text, "a.toml".as_ref(), Lookup::Leave);
        let table = reader.parse().expect("TOML");
        reader.read_section("sink", Place::START, &table, NatsConfig::keys())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_streams_that_we_create_are_safe() {
        for version in Version::ALL {
            let single = start_server_with(version, "").await;
            let (cluster, _) = start_cluster(version, &replicate(3, false)).await;
            for (server, replicas) in [(&single, "one replica"), (&cluster[0], "3 replicas")] {
                let section = read_section(server, "stream = 'SHOP'\nsubject = 'shop.{topic}'");
                let report = NatsKind.create_missing(&section, &[]).await.unwrap();
                assert!(report[0].contains(replicas), "{report:?}");
                NatsKind.create_destination(&section, "probe").await.unwrap();
                for subject in ["shop.{topic}", "probe"] {
                    confirm(&sink(&configure(server).subject(subject)), &one("a", 1)).await;
                }
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_streams_of_the_given_topics_are_examined() {
        let server = start_server_with(Version::New, "").await;
        let context = connect_admin(&server.url()).await;
        replace(&context, for_subject("GOOD", "events.*.good", catch_all_stream())).await;
        replace(&context, for_subject("RING", "events.*.ring", ring_buffer())).await;
        let section = read_section(&server, "subject = 'events.{key}.{topic}'");
        for (topics, findings) in [(["good", "none"], 0), (["good", "ring"], 1)] {
            let topics = topics.map(|topic| Topic::new(topic).unwrap());
            assert_eq!(NatsKind.examine_topics(&section, &topics).await.unwrap().len(), findings);
        }
    }
}
