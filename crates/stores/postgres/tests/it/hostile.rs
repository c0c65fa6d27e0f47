//! The store against a server that misbehaves on the wire.
//!
//! Invariant: the store ends a flood by a limit on bytes, not by its timeout; large answers that
//! the application asked for still arrive.

use std::time::Duration;

use postrider_core::Error;
use postrider_servers::hostile::{Attack, Peer, Protocol, run_suite};
use postrider_servers::postgres::Version;
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::support::World;

#[tokio::test]
async fn a_hostile_server_is_disconnected() {
    run_suite(Protocol::Postgres, async |case| {
        let is_slow = case.attack == Attack::SlowDrip;
        let timeout = if is_slow { case.timeout } else { Duration::from_secs(60) };
        let mode = case.choose("disable", "verify-full");
        let url = format!("postgres://a:b@127.0.0.1:{}/a?sslmode={mode}", case.peer.port());
        let opened = PostgresStore::open(PostgresConfig::new(url).connect_timeout(timeout)).await;
        let error = opened.map(drop).expect_err("it is no database").chain();
        assert_eq!(error.contains("no answer in time"), is_slow, "{error}");
        if !is_slow {
            case.peer.assert_bounded();
        }
    })
    .await;
}

#[tokio::test]
async fn an_applications_transaction_may_read_large_rows_and_its_own_types() {
    let world = World::new(Version::V15, 1).await;
    let read = world.store.transaction(|tx| {
        Box::pin(async move {
            tx.batch_execute("CREATE TYPE public.mood AS ENUM ('fine')").await.unwrap();
            let sql = "SELECT repeat(repeat('a', 1024), 33 * 1024), 'fine'::public.mood";
            Ok::<_, Error>(tx.query_one(sql, &[]).await.unwrap().get::<_, &str>(0).len())
        })
    });
    assert_eq!(read.await.unwrap(), 33 << 20);
}

/// Shows that the case with the wrong certificate can fail.
#[tokio::test]
async fn the_peer_notices_a_client_that_trusts_any_certificate() {
    let peer = Peer::start(Protocol::Postgres, Attack::WrongCertificate).unwrap();
    let url = format!("postgres://a@127.0.0.1:{}/a?sslmode=require", peer.port());
    let mut open = PostgresStore::open(PostgresConfig::new(url));
    while !peer.is_trusted() {
        let opened = tokio::time::timeout(Duration::from_millis(10), &mut open).await;
        opened.map(|opened| opened.map(drop)).expect_err("the peer never answers the login");
    }
}
