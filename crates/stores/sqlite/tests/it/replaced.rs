//! The database file is replaced or removed while a store has it open.
//!
//! Invariant: the store continues in a copy of the same outbox, and otherwise says what is wrong.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use postrider_app::Outbox;
use postrider_core::*;
use postrider_servers::wait::Wait;
use postrider_store_sqlite::{SqliteConfig, SqliteStore};

use crate::support::{Fixture, LIMIT, TTL, consumer, event, p, payloads};

fn copy_database(fixture: &Fixture) -> PathBuf {
    let copy = fixture.folder.path().join("copy.db");
    fixture.connect().execute("VACUUM INTO ?1", [copy.to_str()]).expect("a copy");
    copy
}

fn remove_logs(fixture: &Fixture) {
    for name in ["data.db-wal", "data.db-shm"] {
        fs::remove_file(fixture.folder.path().join(name)).expect("removed");
    }
}

/// Reads the feed until its payloads, or the error, contain `wanted`.
async fn read_until(fixture: &Fixture, wanted: &str) {
    let wait = Wait::new("the feed shows it", Duration::from_secs(30));
    loop {
        let found = match Feed::read(&fixture.store, &p(0, 1), &Position::START, LIMIT).await {
            Ok(page) => payloads(&page).join(","),
            Err(error) => error.chain(),
        };
        if found.contains(wanted) {
            return;
        }
        assert!(wait.pause_async().await.is_ok(), "{wanted:?} is not in {found:?}");
    }
}

#[tokio::test]
async fn a_replaced_file_is_continued_without_the_former_leases() {
    let fixture = Fixture::new(1).await;
    let only = p(0, 1);
    fixture.append(vec![event("a", "1")]).await;
    let lease = fixture.acquire_lease(&only, "relay").await;
    let copy = copy_database(&fixture);
    fixture.append(vec![event("a", "2"), event("a", "3")]).await;
    let former = fixture.read_page(&only, &Position::START).await.position;

    fs::rename(copy, fixture.path()).unwrap();
    read_until(&fixture, "would damage it").await;
    remove_logs(&fixture);
    let application = SqliteStore::open(SqliteConfig::new(fixture.path())).await.unwrap();
    let events = vec![event("a", "4")];
    application.transaction(move |tx| Outbox::new().append_blocking(tx, &events)).await.unwrap();
    read_until(&fixture, "1,4").await;

    let store = &fixture.store;
    assert_eq!(
        store.heartbeat(lease.group(), &[&lease], TTL).await.unwrap().renewals,
        [Renewal::Lost]
    );
    let moved = store.advance(&lease, &consumer("sink"), &former, Tally::default()).await;
    assert_eq!(moved.unwrap_err().kind(), ErrorKind::Fenced);
    let read = Feed::read(store, &only, &former, LIMIT).await;
    assert_eq!(read.map(drop).unwrap_err().kind(), ErrorKind::Fenced);
    assert!(fixture.acquire_lease(&only, "relay").await.epoch().get() > lease.epoch().get());

    fixture.append(vec![event("a", "5")]).await;
    let page = Feed::read(&application, &only, &Position::START, LIMIT).await.unwrap();
    assert_eq!(payloads(&page), ["1", "4", "5"]);
    assert!(fixture.folder.path().join("data.db-wal").exists(), "closing left the new log alone");
}

#[tokio::test]
async fn a_file_that_cannot_be_continued_is_named_and_left_alone() {
    let fixture = Fixture::new(1).await;
    remove_logs(&fixture);
    read_until(&fixture, "lost its -wal").await;

    fs::remove_file(fixture.path()).unwrap();
    read_until(&fixture, "was removed").await;
    let written = fixture.store.transaction(|_| Ok::<(), Error>(())).await;
    assert_eq!(written.unwrap_err().kind(), ErrorKind::Transient);
    assert!(!fixture.path().exists());

    fs::write(fixture.path(), "").unwrap();
    read_until(&fixture, "Postrider can't use").await;
    assert_eq!(fs::metadata(fixture.path()).unwrap().len(), 0);

    let other = Fixture::new(1).await;
    fs::rename(copy_database(&other), fixture.path()).unwrap();
    read_until(&fixture, "a different outbox").await;
}
