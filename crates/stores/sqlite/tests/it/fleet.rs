//! What a fleet asks of SQLite: work in a sleeping member, and the list of members.

use std::path::Path;
use std::time::Duration;

use postrider_adapter::{FoundWork, SourceAdapter};
use postrider_conformance::samples::{fresh_id, later_event};
use postrider_core::DeadLetterState::{Parked, Waiting};
use postrider_core::{
    AttemptLog, Checkpoints, DeadLetterFilter, DeadLetters, ErrorKind, Feed, NewDeadLetter,
    Position, Tally, Timestamp,
};
use postrider_settings::{Lookup, Place, Reader, Section, Settings};
use postrider_store_sqlite::SqliteConfig;
use postrider_store_sqlite::kind::SqliteKind;

use crate::support::{Fixture, consumer, event, p};

fn read_section(path: &Path) -> Section {
    let text = format!("url = {path:?}");
    let mut reader = Reader::new(&text, Path::new("test.toml"), Lookup::Resolve);
    let table = reader.parse().expect("valid TOML");
    reader.read_section("source", Place::START, &table, SqliteConfig::keys())
}

async fn find_work(path: &Path) -> Option<FoundWork> {
    let finder = SqliteKind.prepare_sleep(&read_section(path)).expect("valid").expect("it sleeps");
    finder.find_work(&[consumer("sink")], Some(Duration::ZERO)).await.expect("an answer")
}

#[tokio::test]
async fn new_sinks_events_released_letters_and_raised_partitions_are_work() {
    let fixture = Fixture::new(1).await;
    let find = async || find_work(&fixture.path()).await.unwrap();
    let lease = fixture.acquire_lease(&p(0, 1), "relay").await;
    for count in [0, 2] {
        fixture.append(vec![event("k", "1"); count]).await;
        assert!(find().await.can_deliver());
        let head = fixture.store.head(&p(0, 1)).await.unwrap();
        fixture.store.advance(&lease, &consumer("sink"), &head, Tally::default()).await.unwrap();
        assert_eq!(find().await, FoundWork { can_prune: count > 0, ..FoundWork::default() });
    }

    let entries = fixture.read_page(&p(0, 1), &Position::START).await.entries;
    for (entry, state) in entries.into_iter().zip([Parked, Waiting]) {
        let letter = NewDeadLetter {
            entry,
            state,
            reason: String::new(),
            attempts: 1,
            log: AttemptLog::default(),
        };
        fixture.store.park(&lease, &consumer("sink"), &[letter]).await.unwrap();
    }
    let found = find().await;
    assert_eq!((found.can_deliver(), found.parked), (false, 2));
    fixture.store.skip(&DeadLetterFilter::default()).await.unwrap();
    assert!(find().await.can_deliver());
    fixture.store.discard(&DeadLetterFilter::default()).await.unwrap();

    let due = Timestamp::from_millis(4_000_000_000_000);
    fixture.append(vec![later_event(fresh_id(), "k", 1, due)]).await;
    let found = find().await;
    assert!(found.next_due_in.is_some() && !found.can_deliver());
    fixture.store.raise_partitions(2).await.unwrap();
    assert!(find().await.can_deliver());

    let missing = fixture.folder.path().join("missing.db");
    assert!(find_work(&missing).await.is_none() && !missing.exists());
}

#[tokio::test]
async fn the_query_for_members_gives_texts_and_only_reads() {
    let fixture = Fixture::new(1).await;
    let section = read_section(&fixture.path());
    let found = SqliteKind.query_members(&section, "SELECT 'a' x, 7 y, NULL z;").await.unwrap();
    assert_eq!(found.columns, ["x", "y", "z"]);
    assert_eq!(found.rows, [[Some("a".to_owned()), Some("7".to_owned()), None]]);
    for sql in [
        "",
        "DELETE FROM postrider_state RETURNING 1",
        "SELECT 1; SELECT 2",
        "SELECT * FROM missing",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT i FROM n",
    ] {
        let error = SqliteKind.query_members(&section, sql).await.err().expect(sql);
        assert_eq!((error.kind(), error.code()), (ErrorKind::Permanent, None), "{sql}");
    }
}
