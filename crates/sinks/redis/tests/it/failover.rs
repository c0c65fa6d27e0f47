//! Which server the sink uses when a primary becomes a replica or stops accepting writes.
//!
//! Invariant: when an address leads to another server, the sink follows without a restart. A
//! replica confirms nothing.

use std::time::Duration;

use postrider_core::{ErrorKind, Record, Secret, Sink};
use postrider_servers::proxy::Proxy;
use postrider_servers::redis::Redis as Server;
use postrider_servers::wait::Wait;
use redis::aio::MultiplexedConnection;

use crate::failures::{are_all_confirmed, expect_first_failed};
use crate::{
    config, confirm, connect_admin, fail, ids, one, publish, query, read_stored_ids, run, sink,
    start_server,
};

/// Confirms an event by a server that is in trouble afterwards, while its address leads to another:
/// the next call fails, and the one after it has arrived there.
async fn is_left(old: Server, trouble: impl AsyncFnOnce(&Server), part: &str) {
    let new = start_server("").await;
    let proxy = Proxy::start(old.address()).expect("a proxy");
    let sink = sink(&config(format!("redis://127.0.0.1:{}", proxy.port())));
    let events: Vec<Record> = (0..3).map(|n| one("a", n)).collect();
    confirm(&sink, &events[0]).await;
    trouble(&old).await;
    proxy.switch_upstream(new.address());
    let outcomes = publish(&sink, &events[1..]).await;
    let error = expect_first_failed(&outcomes);
    assert_eq!(error.kind(), ErrorKind::Transient);
    assert!(error.chain().contains(part), "{}", error.chain());
    let outcomes = publish(&sink, &events[1..]).await;
    assert!(are_all_confirmed(&outcomes), "{part}: {outcomes:?}");
    assert_eq!(
        read_stored_ids(&connect_admin(&new.url()).await).await,
        ids(&events[1..]),
        "{part}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_was_demoted_is_left() {
    for (settings, part) in [("", "READONLY"), ("replica-serve-stale-data no", "lost its primary")]
    {
        let demote = async |old: &Server| {
            run(&connect_admin(&old.url()).await, "REPLICAOF 127.0.0.1 1").await;
        };
        is_left(start_server(settings).await, demote, part).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_its_replicas_is_left() {
    let isolate = async |old: &Server| {
        run(&connect_admin(&old.url()).await, "CONFIG SET min-replicas-to-write 1").await;
    };
    is_left(start_server("").await, isolate, "NOREPLICAS").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_its_disk_is_left() {
    let spoil = async |old: &Server| {
        // Nothing can take a folder's place.
        let folder = old.authority().with_file_name("dump.rdb");
        std::fs::create_dir(folder).expect("made");
        let admin = connect_admin(&old.url()).await;
        run(&admin, "BGSAVE").await;
        let wait = Wait::new("a snapshot fails", Duration::from_secs(20));
        while !query::<String>(&admin, "INFO").await.contains("rdb_last_bgsave_status:err") {
            wait.pause_async().await.expect("in time");
        }
    };
    is_left(start_server("save 3600 1000000").await, spoil, "MISCONF").await;
}

async fn count_connections(admin: &MultiplexedConnection) -> u64 {
    let text: String = query(admin, "INFO").await;
    let found = text.lines().find_map(|line| line.strip_prefix("total_connections_received:"));
    found.expect("reported").trim().parse().expect("a number")
}

/// What a stream is called says nothing about its server.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_is_not_left_for_the_name_of_a_stream() {
    let server = start_server("").await;
    let admin = connect_admin(&server.url()).await;
    let sink = sink(&config(server.url()).stream("READONLY"));
    run(&admin, "SET READONLY x").await;
    fail(&sink, &one("a", 1)).await;
    let before = count_connections(&admin).await;
    let error = fail(&sink, &one("a", 1)).await;
    assert!(error.chain().contains("the key READONLY is not a stream"), "{}", error.chain());
    assert_eq!(count_connections(&admin).await, before);
}

/// It takes writes of its own, which its primary never gets.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_can_be_written_to_confirms_nothing() {
    let may = "resetchannels ~orders ~postrider:seen:* -@all +evalsha +script|load +set +xadd";
    let server = start_server(&format!(
        "replica-read-only no\nuser role on >p4ss {may} +role\nuser info on >p4ss {may} +info"
    ))
    .await;
    let admin = connect_admin(&server.url()).await;
    run(&admin, "REPLICAOF 127.0.0.1 1").await;
    let event = one("a", 1);
    let logins =
        ["role", "info"].map(|user| config(server.url()).user(user).password(Secret::new("p4ss")));
    for login in [config(server.url())].iter().chain(&logins) {
        let error = fail(&sink(login), &event).await;
        assert_eq!(error.kind(), ErrorKind::Transient);
        assert!(error.chain().contains("address of the primary"), "{}", error.chain());
    }
    assert!(read_stored_ids(&admin).await.is_empty());
    // A connection that was there before is given up by the next look.
    run(&admin, "REPLICAOF NO ONE").await;
    let sink = sink(&logins[1]);
    confirm(&sink, &event).await;
    run(&admin, "REPLICAOF 127.0.0.1 1").await;
    sink.check().await.expect_err("a replica");
    assert!(fail(&sink, &one("a", 2)).await.chain().contains("address of the primary"));
    assert_eq!(read_stored_ids(&admin).await, [event.event.id()]);
}
