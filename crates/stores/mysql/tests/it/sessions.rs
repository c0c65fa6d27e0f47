//! What a relay leaves behind on the server when it ends.

use std::time::Duration;

use postrider_conformance::samples::{group, relay};
use postrider_core::Leases;
use postrider_servers::mysql::{Options, Version};
use postrider_servers::wait;

use crate::support::{Fixture, TTL};

on_all_servers! {
    a_lease_ends_after_its_time_when_the_clock_is_set_back
}

async fn a_lease_ends_after_its_time_when_the_clock_is_set_back(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let store = &fixture.store;
    let group = group("g");
    store.join(&group, &relay("r"), TTL).await.unwrap();
    fixture.acquire().await;
    let join_and_look = async || {
        store.join(&group, &relay("other"), Duration::from_secs(1)).await.unwrap();
        store.leases(&group).await.unwrap()[0].remaining
    };
    assert!(join_and_look().await > TTL / 2);
    for table in ["leases", "relays"] {
        fixture.sql(&format!("UPDATE postrider_{table} SET expires_ms = expires_ms + 3600000"));
    }
    assert!((TTL / 2..=TTL).contains(&join_and_look().await));
    let ahead = "SELECT COUNT(*) FROM postrider_relays
        WHERE expires_ms > UNIX_TIMESTAMP(NOW(3)) * 1000 + ttl_ms";
    assert_eq!(fixture.sql(ahead), "0");
}

#[test]
#[ignore = "slow"]
fn a_program_that_ends_aborts_no_connection() {
    let server = Options::new(Version::MariaDb).launch().unwrap();
    let database = server.create_database().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let fixture = runtime.block_on(Fixture::open(database));
    runtime.block_on(fixture.acquire());
    drop(runtime);
    let others = "SELECT COUNT(*) FROM information_schema.processlist WHERE id <> CONNECTION_ID()";
    wait::eventually("the sessions end", || (fixture.sql(others) == "0").then_some(()));
    let aborted = format!("to db: '{}'", fixture.database.name());
    assert!(!server.log().contains(&aborted), "{}", server.log());
}
