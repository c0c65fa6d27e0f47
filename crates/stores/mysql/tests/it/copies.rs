//! Dumps, restores and failovers: a copy delivers every pending event, or names what it lacks.

use postrider_conformance::samples::{WHOLE, consumer, event, fresh_id, later_event};
use postrider_core::{
    AttemptLog, Checkpoints, DeadLetterState, DeadLetters, ErrorKind, Feed, HeldLease, LaterEvents,
    Leases, NewDeadLetter, Position, Renewal, Tally, Timestamp,
};
use postrider_servers::mysql::{Database, Options, Version, shared};
use postrider_store_mysql::{MySqlConfig, MySqlStore, SchemaOnOpen};

use crate::support::{Fixture, TTL, only};

on_all_servers! {
    a_dump_keeps_what_is_pending_and_init_adds_what_it_lacks
    a_restore_that_loses_only_a_dead_letter_ends_the_lease
    a_failover_that_loses_the_tail_skips_nothing
}

/// Event 1 is delivered, 2 is in the feed, 3 in the outbox, and 9 waits for its time.
async fn fill(database: Database) -> (Fixture, HeldLease, Position) {
    let fixture = Fixture::open(database).await;
    fixture.append(&[event("a", 1), event("a", 2)]).await;
    let first = fixture.read_after(&Position::START).await[0].position().clone();
    let lease = fixture.acquire().await;
    fixture.store.advance(&lease, &consumer("c"), &first, Tally::default()).await.unwrap();
    let later = later_event(fresh_id(), "a", 9, Timestamp::from_millis(1));
    fixture.append(&[event("a", 3), later]).await;
    (fixture, lease, first)
}

/// Returns the code of the error or of the first problem that a relay meets.
async fn find_problem(url: String) -> Option<&'static str> {
    match MySqlStore::open(MySqlConfig::new(url).on_open(SchemaOnOpen::Require)).await {
        Ok(store) => store.read_advice().await.unwrap().attention.first()?.code_id(),
        Err(error) => Some(error.code_id().unwrap_or_else(|| panic!("{error:?}"))),
    }
}

async fn a_dump_keeps_what_is_pending_and_init_adds_what_it_lacks(version: Version) {
    let (original, ..) = fill(shared(version).unwrap()).await;
    let dump = |flags: &[&str]| original.database.dump(flags).unwrap();
    let orphaned = String::from_utf8(dump(&["--hex-blob"])).unwrap().replace("`root`@", "`gone`@");
    let in_two_steps = [dump(&["--no-data"]), dump(&["--no-create-info"])].concat();
    for (dump, problem, pending) in [
        (dump(&[]), None, &[2, 3, 4, 9][..]),
        (in_two_steps, None, &[2, 3, 4, 9]),
        (dump(&["--skip-routines"]), Some("mysql.procedures"), &[2, 3, 4, 9]),
        (orphaned.into_bytes(), Some("mysql.procedures"), &[2, 3, 4, 9]),
        (dump(&["--no-data"]), Some("source.schema"), &[4]),
    ] {
        let copy = shared(version).unwrap();
        copy.restore(&dump).unwrap();
        assert_eq!(find_problem(copy.url()).await, problem);
        let copy = Fixture::open(copy).await;
        assert_eq!(find_problem(copy.database.url()).await, None);
        assert_eq!(copy.store.identity() == original.store.identity(), pending.len() > 1);
        copy.append(&[event("a", 4)]).await;
        copy.store.move_due(9).await.unwrap();
        let stored = copy.store.checkpoint(&consumer("c"), &only()).await.unwrap();
        let after = stored.map_or(Position::START, |stored| stored.position);
        assert_eq!(copy.read_numbers(&after).await, pending);
    }
}

async fn a_restore_that_loses_only_a_dead_letter_ends_the_lease(version: Version) {
    let (fixture, lease, first) = fill(shared(version).unwrap()).await;
    let store = &fixture.store;
    let entry = fixture.read_after(&first).await.remove(0);
    let position = entry.position().clone();
    let dump = fixture.database.dump(&[]).unwrap();
    let state = DeadLetterState::Parked;
    let letter = NewDeadLetter {
        entry,
        state,
        reason: "refused".to_owned(),
        attempts: 1,
        log: AttemptLog::default(),
    };
    store.park(&lease, &consumer("c"), &[letter]).await.unwrap();
    fixture.database.restore(&dump).unwrap();
    let passed = store.advance(&lease, &consumer("c"), &position, Tally::default()).await;
    assert_eq!(passed.unwrap_err().kind(), ErrorKind::Fenced);
    assert_eq!(
        store.heartbeat(lease.group(), &[&lease], TTL).await.unwrap().renewals,
        [Renewal::Lost]
    );
    let lease = fixture.acquire().await;
    store.advance(&lease, &consumer("c"), &first, Tally::default()).await.unwrap();
}

async fn a_failover_that_loses_the_tail_skips_nothing(version: Version) {
    let primary = Options::new(version).launch().unwrap();
    let (fixture, lease, first) = fill(primary.create_database().unwrap()).await;
    let store = &fixture.store;
    let replica = primary.launch_replica().unwrap();
    replica.catch_up(&primary).unwrap();
    assert_eq!(find_problem(replica.url(fixture.database.name())).await, Some("mysql.read-only"));
    replica.stop_replication().unwrap();
    fixture.append(&[event("lost", 0)]).await;
    let lost = store.head(&only()).await.unwrap();
    replica.replace(&primary).unwrap();

    // Another relay numbers new events beyond the lost ones before this one looks again.
    fixture.append(&[event("a", 4), event("a", 5)]).await;
    let other = MySqlStore::open(MySqlConfig::new(fixture.database.url())).await.unwrap();
    other.head(&only()).await.unwrap();
    assert_eq!(other.read(&only(), &lost, WHOLE).await.unwrap_err().kind(), ErrorKind::Permanent);
    // The first statement may meet a dead connection.
    let _ = store.list_partitions().await;
    let moved = store.advance(&lease, &consumer("c"), &lost, Tally::default()).await;
    assert_eq!(moved.unwrap_err().kind(), ErrorKind::Fenced);
    assert_eq!(store.read(&only(), &lost, WHOLE).await.unwrap_err().kind(), ErrorKind::Fenced);
    assert_eq!(fixture.read_numbers(&first).await, [2, 3, 4, 5]);
}
