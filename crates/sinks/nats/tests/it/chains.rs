//! Several events of one key in flight together, on single servers and in clusters.
//!
//! Invariant: the stream holds a prefix of each key's events, once and in order.

use std::time::Duration;

use async_nats::jetstream::{Context, stream};
use postrider_core::{ErrorKind, Notice, Outcome, Record, Sink};
use postrider_servers::nats::{Nats as Server, RELEASES, Version};
use postrider_servers::wait::Wait;
use postrider_sink_nats::{Nats, NatsConfig};
use serde_json::{Value, json};

use crate::deployments::{find_ports, wait_until};
use crate::failures::sized;
use crate::safety::accept;
use crate::{
    STREAM, catch_all_stream, config, confirm, connect_admin, one, publish, read_stored, sink,
    start, start_server_with,
};

const PREVIOUS_ID: &str = "Nats-Expected-Last-Msg-Id";
const BATCH_ID: &str = "Nats-Batch-Id";

/// Some of these tests put a stream with one replica into a cluster.
fn configure(server: &Server) -> NatsConfig {
    accept(config(server.url()), "nats.replicas").stream(STREAM).timeout(Duration::from_secs(20))
}

fn build_chain(key: &str, events: u64) -> Vec<Record> {
    (0..events).map(|n| one(key, n)).collect()
}

/// Returns a letter for each outcome: confirmed, duplicate, permanent, retried or held back.
pub(crate) async fn send(sink: &Nats, records: &[Record]) -> String {
    let to_letter = |outcome: &Outcome| match outcome {
        Outcome::Confirmed => 'c',
        Outcome::Duplicate => 'd',
        Outcome::Failed(error) if error.kind() == ErrorKind::Permanent => 'P',
        Outcome::Failed(_) => 'R',
        Outcome::HeldBack => '-',
    };
    publish(sink, records).await.iter().map(to_letter).collect()
}

async fn assert_stored(context: &Context, chain: &[Record]) {
    let stored = read_stored(context).await;
    let own = stored.iter().filter(|message| message.key == chain[0].event.key().as_str());
    let expected = Vec::from_iter(chain.iter().map(|record| record.event.id()));
    assert_eq!(Vec::from_iter(own.map(|message| message.id)), expected);
}

async fn count_with_header(context: &Context, name: &str) -> usize {
    let stream = context.get_stream(STREAM).await.expect("the stream");
    let mut count = 0;
    for sequence in 1..=stream.cached_info().state.last_sequence {
        let message = stream.get_raw_message(sequence).await;
        count += usize::from(message.is_ok_and(|message| message.headers.get(name).is_some()));
    }
    count
}

/// Returns a stream's settings as JSON, because the client's type lacks `allow_atomic`.
pub(crate) fn replicate(num_replicas: usize, is_atomic: bool) -> Value {
    let mut settings = json!(stream::Config { num_replicas, ..catch_all_stream() });
    settings["allow_atomic"] = is_atomic.into();
    settings
}

/// Creates or updates the stream, and returns whether that worked.
pub(crate) async fn apply(context: &Context, verb: &str, settings: &Value) -> bool {
    let answer = context.request(format!("STREAM.{verb}.{STREAM}"), settings).await;
    answer.is_ok_and(|answer: Value| answer["error"].is_null())
}

/// The large event is refused, and the small ones behind it would fit.
async fn check_refusals(server: &Server, context: &Context, usual: &Value) {
    // The first key would hide the guard from NATS 2.9 if it stood before it.
    for (key, limit, bytes, expected) in [
        (PREVIOUS_ID, "max_msg_size", 30_000, "cccP----"),
        ("full", "max_bytes", 80_000, "cccR----"),
    ] {
        let sink = sink(&configure(server));
        let mut chain = build_chain(key, 8);
        chain[3] = sized(key, 3, 50_000);
        let mut limited = usual.clone();
        limited[limit] = json!(bytes);
        assert!(apply(context, "UPDATE", &limited).await);
        assert_eq!(send(&sink, &chain).await, expected);
        assert_stored(context, &chain[..3]).await;
        assert!(apply(context, "UPDATE", usual).await);
        assert_eq!(send(&sink, &chain).await, "dddccccc");
        assert_stored(context, &chain).await;
    }
}

/// Another writer comes between a key's events, some of which the stream has already.
async fn check_other_writers(server: &Server, context: &Context) {
    let [own, other] = [(); 2].map(|()| sink(&configure(server)));
    let chain = build_chain("own", 60);
    assert_eq!(send(&own, &chain[..5]).await, "ccccc");
    confirm(&other, &one("between", 0)).await;
    assert_eq!(send(&own, &chain[..10]).await, "dddddccccc");
    let others = build_chain("other", 50);
    let answers = tokio::join!(send(&own, &chain[10..]), send(&other, &others));
    assert_eq!(answers, ("c".repeat(50), "c".repeat(50)));
    assert_stored(context, &chain).await;
    assert_stored(context, &others).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_keeps_its_order_through_refusals_duplicates_and_other_writers() {
    for version in Version::ALL {
        let (server, context) = start(version, "").await;
        check_refusals(&server, &context, &replicate(1, false)).await;
        assert_eq!(count_with_header(&context, PREVIOUS_ID).await >= 4, version == Version::New);
        check_other_writers(&server, &context).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_go_together_only_to_a_named_stream_that_can_be_inspected() {
    let users = "no_auth_user: admin\nauthorization { users: [{ user: admin, password: a }, \
                 { user: blind, password: b, permissions: { publish: 'events.>' } }] }";
    for version in Version::ALL {
        let (server, context) = start(version, users).await;
        let blind = config(server.url().replace("//", "//blind:b@")).stream(STREAM);
        for (config, guarded) in [
            (config(server.url()), 0),
            (configure(&server).pipelining(false), 0),
            (blind, 0),
            (configure(&server), if version == Version::New { 8 } else { 0 }),
        ] {
            let two_keys = Vec::from_iter((0..5).flat_map(|n| [one("a", n), one("b", n)]));
            assert_eq!(send(&sink(&config), &two_keys).await, "c".repeat(10));
            assert_eq!(count_with_header(&context, PREVIOUS_ID).await, guarded);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guard_makes_no_event_too_large() {
    for (settings, max_message_size) in [("max_payload: 2000", -1), ("", 2_000)] {
        let (server, context) = start(Version::New, settings).await;
        let limited = stream::Config { max_message_size, ..catch_all_stream() };
        context.update_stream(limited).await.expect("limited");
        let growing = || Vec::from_iter((160..200).map(|tens| sized("a", 1, tens * 10)));
        let alone = send(&sink(&configure(&server).pipelining(false)), &growing()).await;
        assert!(alone.contains("cP-"), "{alone}");
        assert_eq!(send(&sink(&configure(&server)), &growing()).await, alone);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_id_lets_nothing_pass_a_refused_event() {
    let (server, context) = start(Version::New, "").await;
    let limited = stream::Config { max_message_size: 1_000, ..catch_all_stream() };
    context.update_stream(limited).await.expect("limited");
    let first = one("a", 0);
    let chain = [first.clone(), sized("a", 1, 2_000), first, one("a", 2)];
    assert_eq!(send(&sink(&configure(&server)), &chain).await, "cP--");
    assert_stored(&context, &chain[..1]).await;
}

pub(crate) async fn start_cluster(version: Version, stream: &Value) -> ([Server; 3], Context) {
    let ports = find_ports::<3>();
    let routes = ports.map(|port| format!("nats://127.0.0.1:{port}"));
    let servers = [0, 1, 2].map(|node| {
        let listen = format!("listen: '127.0.0.1:{}'", ports[node]);
        let cluster = format!("cluster {{ name: test, {listen}, routes: {routes:?} }}");
        Server::start(version, &format!("server_name: n{node}\n{cluster}")).expect("a server")
    });
    let context = connect_admin(&servers[0].url()).await;
    let mut hasty = context.clone();
    hasty.set_timeout(Duration::from_secs(1));
    wait_until("a stream", async || apply(&hasty, "CREATE", stream).await).await;
    (servers, context)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_keeps_the_order_and_takes_a_refused_event_later() {
    for (version, stream, guard) in [
        (Version::New, replicate(3, true), Some(BATCH_ID)),
        (Version::New, replicate(3, false), None),
        (Version::New, replicate(1, false), Some(PREVIOUS_ID)),
        (Version::Old, replicate(3, false), None),
    ] {
        let (servers, context) = start_cluster(version, &stream).await;
        check_refusals(&servers[0], &context, &stream).await;
        check_other_writers(&servers[0], &context).await;
        for header in [BATCH_ID, PREVIOUS_ID] {
            let is_used = count_with_header(&context, header).await > 0;
            assert_eq!(is_used, guard == Some(header), "{version:?} {header} {guard:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_keep_the_order_when_their_leader_is_killed() {
    let (mut servers, context) = start_cluster(Version::New, &replicate(3, true)).await;
    let stream = context.get_stream(STREAM).await.expect("the stream");
    let leader = stream.cached_info().cluster.clone().and_then(|cluster| cluster.leader);
    let leader: usize = leader.expect("a leader")[1..].parse().expect("a node's number");
    let survivor = &servers[(leader + 1) % 3];
    let context = connect_admin(&survivor.url()).await;
    // A sink that could not reach a starting server in time sends no batches for a minute.
    let wait = Wait::new("a sink that sends batches", Duration::from_secs(90));
    let sink = loop {
        let sink = sink(&configure(survivor).timeout(Duration::from_secs(2)));
        if sink.examine().await.is_ok_and(|notices| !notices.iter().any(is_about_pipelining)) {
            break sink;
        }
        wait.pause_async().await.expect("in time");
    };
    let chain = build_chain("a", 300);
    assert_eq!(send(&sink, &chain[..100]).await, "c".repeat(100));
    let kill = async { servers[leader].kill().expect("killed") };
    tokio::join!(biased; send(&sink, &chain[100..200]), kill);
    let is_stored = async || send(&sink, &chain[100..]).await.ends_with(['c', 'd']);
    wait_until("all events are stored", is_stored).await;
    wait_until("the API answers", async || context.get_stream(STREAM).await.is_ok()).await;
    assert_stored(&context, &chain).await;
    // A message that cannot be fetched during the election is not counted.
    let has_batches = async || count_with_header(&context, BATCH_ID).await >= 100;
    wait_until("the first hundred events are found in batches", has_batches).await;
}

/// Mirrors and sources copy a chain from its middle, and another stream gets what is republished.
async fn check_copies(version: Version) {
    let (server, context) = start(version, "").await;
    assert_eq!(send(&sink(&configure(&server)), &build_chain("a", 8)).await, "c".repeat(8));
    let origin =
        stream::Source { name: STREAM.into(), start_sequence: Some(4), ..Default::default() };
    let expect_copies = async |copy: stream::Config, count| {
        let copy = context.get_or_create_stream(copy).await.expect("a stream");
        let has_all = async || copy.get_info().await.is_ok_and(|info| info.state.messages == count);
        wait_until(&format!("{version:?} has copied all"), has_all).await;
    };
    let named = |name: &str| stream::Config { name: name.into(), ..Default::default() };
    expect_copies(stream::Config { mirror: Some(origin.clone()), ..named("M") }, 5).await;
    expect_copies(stream::Config { sources: Some(vec![origin]), ..named("S") }, 5).await;
    let audit = stream::Config { subjects: vec!["audit.>".into()], ..named("AUDIT") };
    expect_copies(audit.clone(), 0).await;
    context.delete_stream(STREAM).await.expect("deleted");
    let mut republishing = replicate(1, false);
    republishing["republish"] = json!({ "src": "events.>", "dest": "audit.>" });
    assert!(apply(&context, "CREATE", &republishing).await);
    assert_eq!(send(&sink(&configure(&server)), &build_chain("b", 8)).await, "c".repeat(8));
    expect_copies(audit, 8).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn naming_the_stream_harms_no_copy_of_it() {
    for version in Version::ALL {
        check_copies(version).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subject_that_moves_to_another_stream_confirms_nothing_there() {
    let (server, context) = start(Version::New, "").await;
    let sink = sink(&configure(&server));
    confirm(&sink, &one("a", 0)).await;
    let moved = stream::Config { subjects: vec!["elsewhere".into()], ..catch_all_stream() };
    context.update_stream(moved.clone()).await.expect("changed");
    let second = stream::Config { name: "OTHER".into(), ..catch_all_stream() };
    let other = context.create_stream(second.clone()).await.expect("a stream");
    for n in 1..4 {
        assert_eq!(send(&sink, &[one("a", n)]).await, "R");
    }
    assert_eq!(other.get_info().await.expect("its state").state.messages, 1, "only the first");
    // A sink that sends nothing for some seconds learns of a move before its next event.
    context.delete_stream("OTHER").await.expect("deleted");
    context.update_stream(catch_all_stream()).await.expect("changed");
    confirm(&sink, &one("a", 4)).await;
    context.update_stream(moved).await.expect("changed");
    let other = context.create_stream(second).await.expect("a stream");
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(send(&sink, &[one("a", 5)]).await, "R");
    assert_eq!(other.get_info().await.expect("its state").state.messages, 0);
}

/// The members of a fleet share a connection, also when each has a stream of its own.
#[cfg(feature = "kind")]
#[tokio::test(flavor = "multi_thread")]
async fn sinks_on_one_connection_each_expect_their_own_stream() {
    use std::sync::Arc;

    use postrider_adapter::{SharedParts, SinkAdapter};
    use postrider_conformance::clock::TokioClock;
    use postrider_core::{PartitionId, Publish, RetryPolicy};
    use postrider_settings::{Lookup, Place, Reader, Settings, SinkContext};
    use postrider_sink_nats::kind::NatsKind;

    let server = start_server_with(Version::New, "").await;
    let context = connect_admin(&server.url()).await;
    let mut parts = SharedParts::default();
    let mut sinks = Vec::new();
    for name in ["FIRST", "SECOND"] {
        let subjects = vec![name.to_owned()];
        let stream = stream::Config { name: name.into(), subjects, ..Default::default() };
        context.create_stream(stream).await.expect("a stream");
        let text = format!("servers = ['{}']\nsubject = '{name}'\nstream = '{name}'", server.url());
        let mut reader = Reader::new(&text, "a.toml".as_ref(), Lookup::Leave);
        let table = reader.parse().expect("TOML");
        let section = reader.read_section("sink", Place::START, &table, NatsConfig::keys());
        let given =
            SinkContext { clock: Arc::new(TokioClock::default()), retry: RetryPolicy::default() };
        sinks.push(NatsKind.build_shared(&section, given, &mut parts).expect("valid settings"));
    }
    let partition = PartitionId::numbered(0, 1);
    let records = [build_chain("a", 3), build_chain("b", 1)].concat();
    for sink in &sinks {
        let outcomes = sink.publish(Publish::new(&partition, &records)).await;
        assert!(outcomes.iter().all(|one| matches!(one, Outcome::Confirmed)), "{outcomes:?}");
    }
}

/// The account has no room for the large event, but for the small ones behind it.
async fn check_full_account(version: Version) {
    let account = "no_auth_user: a\naccounts { A { jetstream { max_file: 30000 }, \
                   users: [{ user: a, password: a }] } }";
    let server = start_server_with(version, account).await;
    let context = connect_admin(&server.url()).await;
    assert!(apply(&context, "CREATE", &replicate(1, false)).await);
    let mut chain = build_chain("a", 8);
    chain[3] = sized("a", 3, 50_000);
    assert_eq!(send(&sink(&configure(&server)), &chain).await, "cccR----", "{version:?}");
    assert_stored(&context, &chain[..3]).await;
}

/// Returns whether the doctor says that a busy key sends one event at a time.
async fn is_reported_slow(sink: &Nats) -> bool {
    sink.examine().await.expect("the stream is there").iter().any(is_about_pipelining)
}

fn is_about_pipelining(notice: &Notice) -> bool {
    notice.code_id() == Some("nats.pipelining")
}

fn is_at_least(release: &str, least: [u32; 3]) -> bool {
    release.split('.').map(|part| part.parse::<u32>().expect("a number")).ge(least)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn every_supported_release_keeps_the_order_with_one_replica() {
    for release in RELEASES {
        let version = Version::Release(release);
        eprintln!("NATS {release}");
        let (server, context) = start(version, "").await;
        check_refusals(&server, &context, &replicate(1, false)).await;
        check_other_writers(&server, &context).await;
        let is_safe = ["2.11.12", "2.11.17"].contains(&release) || is_at_least(release, [2, 12, 4]);
        assert_eq!(count_with_header(&context, PREVIOUS_ID).await > 0, is_safe, "{release}");
        assert_eq!(is_reported_slow(&sink(&configure(&server))).await, !is_safe, "{release}");
        check_full_account(version).await;
        check_copies(version).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn every_release_with_atomic_batches_keeps_the_order_with_three_replicas() {
    for release in RELEASES.into_iter().filter(|release| is_at_least(release, [2, 12, 0])) {
        eprintln!("NATS {release}");
        let mut stream = replicate(3, true);
        let (servers, context) = start_cluster(Version::Release(release), &stream).await;
        check_refusals(&servers[0], &context, &stream).await;
        check_other_writers(&servers[0], &context).await;
        let is_safe = is_at_least(release, [2, 12, 8]);
        assert_eq!(count_with_header(&context, BATCH_ID).await > 0, is_safe, "{release}");
        // A subject that is full must refuse the batch, and not skip the events that do not fit.
        stream["max_msgs_per_subject"] = 5.into();
        stream["discard_new_per_subject"] = true.into();
        assert!(apply(&context, "UPDATE", &stream).await);
        let chain = build_chain("limited", 8);
        let sink = sink(&configure(&servers[0]).subject("events.{key}"));
        assert_eq!(send(&sink, &chain).await, "cccccR--", "{release}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_weakest_server_of_a_cluster_decides() {
    let (mut servers, context) =
        start_cluster(Version::Release("2.12.8"), &replicate(3, true)).await;
    let stream = context.get_stream(STREAM).await.expect("the stream");
    let leader = stream.cached_info().cluster.clone().and_then(|cluster| cluster.leader);
    let leader: usize = leader.expect("a leader")[1..].parse().expect("a node's number");
    let context = connect_admin(&servers[leader].url()).await;
    let running = sink(&configure(&servers[leader]));
    assert_eq!(send(&running, &build_chain("a", 8)).await, "c".repeat(8));
    assert_eq!(count_with_header(&context, BATCH_ID).await, 8);
    servers[(leader + 1) % 3].change_version(Version::Release("2.12.7")).expect("it starts");
    assert_eq!(send(&running, &build_chain("b", 8)).await, "c".repeat(8));
    assert_eq!(count_with_header(&context, BATCH_ID).await, 8);
    assert!(is_reported_slow(&running).await);
    servers[(leader + 1) % 3].change_version(Version::Release("2.12.15")).expect("it starts");
    let is_fast = async || !is_reported_slow(&sink(&configure(&servers[leader]))).await;
    wait_until("batches are used again", is_fast).await;
}
