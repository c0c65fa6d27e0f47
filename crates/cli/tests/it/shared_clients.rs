//! The sinks of a fleet's members: one client, but each member's own events and its own end.

use std::sync::Arc;

use async_nats::jetstream::{self, stream};
use postrider_core::{
    ContentType, EventId, EventType, Key, NewEvent, Outcome, PartitionId, Position, Publish,
    Record, Sink, Timestamp, Topic,
};
use postrider_host::config::{Deployment, Member, Requirement, load_deployment};
use postrider_kinds::KINDS;
use postrider_servers::nats::{Nats, Version};
use postrider_servers::redis::Redis;
use postrider_settings::Lookup;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::harness::Home;

fn build_sink(home: &Home, keys: &str, member: &str) -> Arc<dyn Sink> {
    let head = "fleet.folder = 'members'\nsource = { kind = 'sqlite', url = '{member}' }";
    home.write("fleet.toml", format!("{head}\n[[sink]]\n{keys}"));
    let file = home.path("fleet.toml");
    let all = load_deployment(KINDS, &file, Requirement::SourceAndSinks, Lookup::Resolve);
    let Deployment::Fleet(fleet) = all.expect("valid") else { panic!("no fleet") };
    let config = fleet.configure(&Member::new(member)).expect("valid");
    config.build_sinks().expect("built").remove(0).1
}

/// Publishes an event that has the same id, key and position for every member.
async fn publish(sink: &dyn Sink) -> Outcome {
    let event = NewEvent::builder(
        Key::new("k").expect("valid"),
        Topic::new("orders").expect("valid"),
        EventType::new("OrderPlaced").expect("valid"),
    );
    let event = event.payload(ContentType::new("text/plain").expect("valid"), "1").build();
    let record = Record {
        position: Position::from_bytes(&[1; 16]).expect("valid"),
        appended_at: Timestamp::from_millis(1),
        event: event.expect("valid").identified(|| EventId::from_uuid(uuid::Uuid::from_u128(1))),
    };
    let partition = PartitionId::new("0").expect("valid");
    sink.publish(Publish::new(&partition, &[record])).await.remove(0)
}

/// Lets three members publish and close in turn. Returns what becomes of the first one's repeat.
async fn publish_in_turn(home: &Home, keys: &str) -> Outcome {
    let sinks = ["a", "b", "c"].map(|member| build_sink(home, keys, member));
    for sink in &sinks {
        let outcome = publish(&**sink).await;
        assert!(matches!(outcome, Outcome::Confirmed), "{outcome:?}");
        sink.close().await.expect("closed");
        sink.close().await.expect("a second call changes nothing");
    }
    // Only the last was closed itself, so this shows that the first had the same client.
    assert!(matches!(publish(&*sinks[0]).await, Outcome::Failed(_)));
    let woken = build_sink(home, keys, "a");
    let outcome = publish(&*woken).await;
    woken.close().await.expect("closed");
    outcome
}

#[tokio::test]
async fn members_write_to_one_file() {
    let home = Home::new();
    publish_in_turn(&home, "kind = 'jsonl'\npath = 'all'").await;
    assert_eq!(home.read_lines("all").lines().count(), 4);
}

#[tokio::test]
async fn members_with_other_settings_share_nothing() {
    let home = Home::new();
    for sink in &["a", "b"].map(|it| build_sink(&home, "kind = 'jsonl'\npath = '{member}.out'", it))
    {
        publish(&**sink).await;
    }
    assert_eq!(["a.out", "b.out"].map(|file| home.read_lines(file).lines().count()), [1, 1]);
}

#[tokio::test]
async fn a_webhook_that_hangs_takes_no_permit_from_another_member() {
    let home = Home::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let keys = format!(
        "kind = 'webhook'\nurl = 'http://{}/{{member}}'\nunsigned = true\nallow_private = true\n\
         concurrency = 1\ntimeout = '1m'\npublish_timeout = '2m'",
        listener.local_addr().expect("bound")
    );
    let mut calls = JoinSet::new();
    let mut requests = Vec::new();
    for member in ["a", "b"] {
        let sink = build_sink(&home, &keys, member);
        calls.spawn(async move { publish(&*sink).await });
        let (mut request, _) = listener.accept().await.expect("a request");
        let mut start = [0; 7];
        request.read_exact(&mut start).await.expect("its first line");
        assert_eq!(start, format!("POST /{member}").as_bytes());
        requests.push(request);
    }
    requests[1].write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.expect("answered");
    assert!(matches!(calls.join_next().await, Some(Ok(Outcome::Confirmed))));
}

#[cfg(feature = "kafka")]
#[test]
#[ignore = "needs: kafka"]
fn members_share_a_kafka_producer_for_their_own_topics() {
    let broker = postrider_servers::kafka::Tenant::join_shared().expect("a broker");
    let prefix = broker.name("fleet");
    for member in ["a", "b", "c"] {
        broker.admin().create_topic(&format!("{prefix}-{member}"), 1, &[]).expect("created");
    }
    let address = broker.address;
    let keys = format!("kind = 'kafka'\nbrokers = '{address}'\ntopic = '{prefix}-{{member}}'");
    let home = Home::new();
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let without_topic = build_sink(&home, &keys, "d");
        let other = build_sink(&home, &keys, "a");
        let outcomes = tokio::join!(publish(&*without_topic), publish(&*other));
        assert!(matches!(outcomes, (Outcome::Failed(_), Outcome::Confirmed)), "{outcomes:?}");
        drop((without_topic, other));
        assert!(matches!(publish_in_turn(&home, &keys).await, Outcome::Confirmed));
    });
}

#[tokio::test]
#[ignore = "needs: nats"]
async fn one_nats_stream_keeps_the_same_id_of_each_member_once() {
    let server = Nats::start(Version::New, "").expect("a server");
    let context = jetstream::new(async_nats::connect(server.url()).await.expect("connected"));
    let subjects = vec!["events.>".into()];
    let config = stream::Config { name: "E".into(), subjects, ..stream::Config::default() };
    let stream = context.create_stream(config).await.expect("a stream");
    let url = server.url();
    let keys = format!("kind = 'nats'\nservers = '{url}'\nsubject = 'events.{{member}}'");
    assert!(matches!(publish_in_turn(&Home::new(), &keys).await, Outcome::Duplicate));
    let last = stream.get_raw_message(3).await.expect("stored");
    let header = |name: &str| last.headers.get(name).expect(name).to_string();
    assert_eq!(last.subject.as_str(), "events.c");
    assert_eq!(header("Nats-Msg-Id"), format!("{}/c", header("postrider-id")));
}

#[tokio::test]
#[ignore = "needs: redis"]
async fn one_redis_stream_keeps_the_same_id_of_each_member_once() {
    let server = Redis::start("").expect("a server");
    let keys = format!("kind = 'redis'\nurl = '{}'\ncreate_streams = true", server.url());
    assert!(matches!(publish_in_turn(&Home::new(), &keys).await, Outcome::Duplicate));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs: redis"]
async fn loaded_routes_keep_equal_ids_apart_only_with_the_setting() {
    let redis = Redis::start("").expect("a server");
    for (is_separate, stored) in [(false, "1"), (true, "2")] {
        for name in ["eu", "us"] {
            let home = Home::with_outbox();
            let names = (Topic::new("t").expect("valid"), EventType::new("T").expect("valid"));
            let event = NewEvent::builder(Key::new(name).expect("valid"), names.0, names.1)
                .id(EventId::from_uuid(uuid::Uuid::from_u128(1)))
                .payload(ContentType::new("text/plain").expect("valid"), name);
            crate::harness::save(&home.path("app.db"), &[event.build().expect("valid")]);
            let text = format!(
                "relay.separate_ids = {is_separate}\nsource = {{ kind = 'sqlite', url = {:?} }}\n\
                 [[sink]]\nkind = 'redis'\nurl = '{}'\nstream = '{is_separate}'",
                home.path("app.db"),
                redis.url()
            );
            home.write("route.toml", text);
            let route = postrider_host::Route::load(KINDS, name, home.path("route.toml"));
            route.expect("valid").run_once(Default::default()).await.expect("delivered");
        }
        assert_eq!(redis.ask(&format!("XLEN {is_separate}")).expect("counted"), stored);
    }
}
