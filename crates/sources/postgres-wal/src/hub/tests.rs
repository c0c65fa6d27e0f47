//! Tests the hub without a server: who holds the slot and the buffer, and who is left behind.

use postrider_core::ConsumerName;

use super::*;

const SYSTEM: System = System { system: 7, timeline: 1, flushed: Lsn(100) };

/// An adopted table whose rows the application may delete at any time.
const DELETES_ROWS: TableCapabilities =
    TableCapabilities { has_xids: true, allows_exact_catch_up: false };

fn consumer(name: &str) -> ConsumerName {
    ConsumerName::new(name).expect("valid")
}

fn position(lsn: u64) -> WalPosition {
    WalPosition { system: 7, timeline: 1, lsn: Lsn(lsn), ordinal: 0 }
}

fn chunk(end: u64, bytes: usize) -> Chunk {
    Chunk { events: Vec::new(), end: (Lsn(end), 0), bytes }
}

fn open_hub(start: u64) -> Hub {
    let hub = Hub::new(Some(HELD_FOR));
    assert!(!hub.observe_server(&SYSTEM));
    hub.open(SYSTEM, Lsn(start), "p".to_owned(), TableCapabilities::OWN, None);
    hub
}

/// Registers a reader at the LSN `at`, and joins the stream.
fn enter_stream(hub: &Hub, name: &str, at: u64) -> ReaderHandle {
    let handle = hub.register(&consumer(name), Lsn(at));
    assert_eq!(hub.join_stream(&handle, &position(at), true), JoinOutcome::Joined);
    handle
}

#[test]
fn the_lowest_durable_place_of_all_is_acknowledged_and_nothing_beyond_what_was_sent() {
    let hub = open_hub(100);
    let first = enter_stream(&hub, "first", 100);
    let second = enter_stream(&hub, "second", 150);
    hub.record_received(Lsn(200));
    assert_eq!(hub.lsn_to_acknowledge(), Lsn(100));
    hub.record_checkpoint(&first, position(180));
    assert_eq!(hub.lsn_to_acknowledge(), Lsn(150));
    hub.record_checkpoint(&second, position(900));
    assert_eq!(hub.lsn_to_acknowledge(), Lsn(180));
    hub.record_checkpoint(&first, position(900));
    assert_eq!(hub.lsn_to_acknowledge(), Lsn(200), "this server has sent no more");
    hub.record_checkpoint(&first, position(120));
    assert_eq!(hub.lsn_to_acknowledge(), Lsn(200), "never back");
}

#[tokio::test(start_paused = true)]
async fn the_slot_is_held_for_one_that_went_away_but_not_for_ever() {
    let hub = open_hub(100);
    let here = enter_stream(&hub, "here", 100);
    let gone = enter_stream(&hub, "gone", 100);
    hub.expect_consumer(consumer("expected"), Lsn(130));
    hub.record_received(Lsn(500));
    hub.record_checkpoint(&here, position(400));
    hub.unregister(&gone);
    assert_eq!(hub.lsn_to_acknowledge(), Lsn(100));
    tokio::time::advance(HELD_FOR).await;
    assert_eq!(hub.lsn_to_acknowledge(), Lsn(400));
}

/// If the slot moved on, a returning consumer would miss the rows that the application has deleted.
#[tokio::test(start_paused = true)]
async fn the_slot_is_held_for_ever_where_rows_need_not_stay() {
    let hub = Hub::new(Some(HELD_FOR));
    hub.open(SYSTEM, Lsn(100), "p".to_owned(), DELETES_ROWS, None);
    let here = enter_stream(&hub, "here", 100);
    let gone = enter_stream(&hub, "gone", 100);
    hub.record_received(Lsn(500));
    hub.record_checkpoint(&here, position(400));
    hub.unregister(&gone);
    tokio::time::advance(HELD_FOR * 2).await;
    assert_eq!(hub.lsn_to_acknowledge(), Lsn(100));
}

#[test]
fn a_later_reader_of_the_same_consumer_is_not_shown_out_by_the_earlier_one() {
    let hub = open_hub(100);
    let earlier = enter_stream(&hub, "one", 100);
    let _later = enter_stream(&hub, "one", 100);
    hub.unregister(&earlier);
    hub.record_checkpoint(&earlier, position(300));
    assert!(hub.is_wanted());
    hub.record_received(Lsn(500));
    assert_eq!(hub.lsn_to_acknowledge(), Lsn(100));
}

#[tokio::test]
async fn a_chunk_is_kept_until_everybody_has_it() {
    let hub = open_hub(100);
    let mut first = enter_stream(&hub, "first", 100);
    let mut second = enter_stream(&hub, "second", 100);
    assert!(hub.can_stream());
    hub.push(chunk(110, 1));
    hub.push(chunk(120, 1));
    for end in [110, 120] {
        let chunk = hub.next_chunk(&mut first).await.expect("no trouble").expect("in the stream");
        assert_eq!(chunk.end.0, Lsn(end));
        hub.finish_chunk(&first);
    }
    let third = hub.register(&consumer("third"), Lsn(100));
    assert_eq!(
        hub.join_stream(&third, &position(100), true),
        JoinOutcome::Joined,
        "all is still there"
    );
    hub.unregister(&third);
    let kept = hub.next_chunk(&mut second).await.expect("no trouble").expect("in the stream");
    assert_eq!(kept.end.0, Lsn(110));
    hub.finish_chunk(&second);
    let third = hub.register(&consumer("third"), Lsn(100));
    assert_eq!(
        hub.join_stream(&third, &position(100), true),
        JoinOutcome::Restarting,
        "the first chunk is gone"
    );
    assert!(hub.must_restart());
}

#[test]
fn only_a_second_consumer_gets_the_large_buffer() {
    let hub = open_hub(100);
    let _first = enter_stream(&hub, "first", 100);
    hub.push(chunk(110, LONE_BUFFER_BYTES));
    assert!(!hub.has_room());
    let _second = enter_stream(&hub, "second", 100);
    assert!(hub.has_room());
}

#[tokio::test(start_paused = true)]
async fn who_holds_a_full_buffer_against_one_that_waits_is_left_behind() {
    let hub = open_hub(100);
    let mut quick = enter_stream(&hub, "quick", 100);
    let mut slow = enter_stream(&hub, "slow", 100);
    assert!(hub.can_stream());
    hub.push(chunk(110, BUFFER_BYTES));
    assert!(!hub.has_room());
    let _ = hub.next_chunk(&mut quick).await.expect("no trouble");
    hub.finish_chunk(&quick);
    assert!(!hub.has_room(), "nobody waits yet");
    let waits = tokio::time::timeout(STARVED_AFTER * 2, hub.next_chunk(&mut quick)).await;
    assert!(waits.is_err());
    assert!(hub.has_room(), "the slow one holds it no more");
    let next = hub.next_chunk(&mut slow).await.expect("no trouble");
    assert!(next.is_none(), "it has to enter again");
    hub.push(chunk(110 + REWIND_BYTES, 1));
    assert_eq!(
        hub.join_stream(&slow, &position(100), true),
        JoinOutcome::Behind,
        "others would wait long"
    );
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_alone_is_waited_for() {
    let hub = open_hub(100);
    let _slow = enter_stream(&hub, "slow", 100);
    assert!(hub.can_stream());
    hub.push(chunk(110, BUFFER_BYTES));
    tokio::time::advance(STARVED_AFTER * 10).await;
    assert!(!hub.has_room());
}

/// A reader that cancelled its wait does not count as starved once a chunk has arrived for it.
#[tokio::test(start_paused = true)]
async fn a_reader_that_waited_and_then_stays_away_keeps_its_place() {
    let hub = open_hub(100);
    let mut only = enter_stream(&hub, "only", 100);
    assert!(hub.can_stream());
    let waits = tokio::time::timeout(STARVED_AFTER * 2, hub.next_chunk(&mut only)).await;
    assert!(waits.is_err());
    hub.push(chunk(110, BUFFER_BYTES));
    tokio::time::advance(STARVED_AFTER * 10).await;
    assert!(!hub.has_room());
    let next = hub.next_chunk(&mut only).await.expect("no trouble");
    assert!(next.is_some_and(|chunk| chunk.end.0 == Lsn(110)));
}

#[test]
fn a_place_that_the_slot_has_passed_is_behind() {
    let hub = open_hub(100);
    let handle = hub.register(&consumer("one"), Lsn(99));
    assert_eq!(hub.join_stream(&handle, &position(99), true), JoinOutcome::Behind);
}

#[tokio::test]
async fn the_stream_waits_while_the_snapshot_is_imported() {
    let hub = Hub::new(Some(HELD_FOR));
    let exported = SlotSnapshot { consistent: Lsn(100), snapshot: "s".to_owned() };
    hub.open(SYSTEM, Lsn(100), "p".to_owned(), TableCapabilities::OWN, Some(exported));
    let borrowed = hub.borrow_snapshot().expect("a new slot's");
    let _handle = enter_stream(&hub, "one", 100);
    assert!(!hub.can_stream());
    drop(borrowed);
    assert!(hub.can_stream());
    assert!(hub.borrow_snapshot().is_none(), "gone with the stream's beginning");
}

#[tokio::test]
async fn readers_of_another_copy_are_fenced_and_new_ones_are_not() {
    let hub = open_hub(100);
    let mut old = enter_stream(&hub, "one", 100);
    hub.record_received(Lsn(500));
    hub.close(None);
    assert!(hub.observe_server(&System { flushed: Lsn(499), ..SYSTEM }), "an older state");
    let error = hub.wait_for_session(&mut old).await.expect_err("fenced");
    assert_eq!(error.kind(), ErrorKind::Fenced);
    assert!(
        hub.observe_server(&System { timeline: 2, flushed: Lsn(499), ..SYSTEM }),
        "a promotion"
    );
    assert!(!hub.observe_server(&System { timeline: 2, flushed: Lsn(600), ..SYSTEM }));
    hub.open(SYSTEM, Lsn(100), "p".to_owned(), TableCapabilities::OWN, None);
    let mut new = hub.register(&consumer("one"), Lsn(100));
    assert!(hub.wait_for_session(&mut new).await.is_ok());
}

#[tokio::test]
async fn each_problem_is_reported_once_to_each_reader() {
    let hub = Hub::new(Some(HELD_FOR));
    let mut handle = hub.register(&consumer("one"), Lsn(0));
    hub.close(Some(&Error::transient("first")));
    assert_eq!(hub.wait_for_session(&mut handle).await.expect_err("error").to_string(), "first");
    let next =
        tokio::time::timeout(Duration::from_millis(20), hub.wait_for_session(&mut handle)).await;
    assert!(next.is_err(), "it waits for news");
    hub.close(Some(&Error::transient("second")));
    assert_eq!(hub.wait_for_session(&mut handle).await.expect_err("error").to_string(), "second");
    hub.open(SYSTEM, Lsn(100), "p".to_owned(), TableCapabilities::OWN, None);
    assert!(hub.wait_for_session(&mut handle).await.is_ok());
}

#[test]
fn a_checkpoint_written_while_the_database_was_asked_tells_of_no_other_copy() {
    let hub = open_hub(100);
    let handle = enter_stream(&hub, "one", 100);
    hub.record_checkpoint(&handle, position(150));
    let heard = hub.list_checkpoints();
    // The checkpoint moves on while the database's answer is in flight.
    hub.record_checkpoint(&handle, position(180));
    assert!(!hub.compare_checkpoints(&heard, &[(consumer("one"), position(150))]));
}

#[tokio::test(start_paused = true)]
async fn where_no_table_stands_in_the_slot_is_held_for_ever() {
    let hub = Hub::new(None);
    hub.open(SYSTEM, Lsn(100), "p".to_owned(), TableCapabilities::OWN, None);
    let here = enter_stream(&hub, "here", 100);
    let gone = enter_stream(&hub, "gone", 100);
    hub.record_received(Lsn(500));
    hub.record_checkpoint(&here, position(400));
    hub.unregister(&gone);
    tokio::time::advance(HELD_FOR * 100).await;
    assert_eq!(hub.lsn_to_acknowledge(), Lsn(100));
}

#[test]
fn a_checkpoint_that_is_gone_or_went_back_tells_of_another_copy() {
    let found = |at: u64| vec![(consumer("one"), position(at))];
    for copy in [found(150), Vec::new()] {
        let hub = open_hub(100);
        let mut handle = enter_stream(&hub, "one", 100);
        assert!(
            !hub.compare_checkpoints(&hub.list_checkpoints(), &[]),
            "nothing was heard to be durable"
        );
        hub.record_checkpoint(&handle, position(180));
        assert!(!hub.compare_checkpoints(&hub.list_checkpoints(), &found(180)));
        assert!(
            !hub.compare_checkpoints(&hub.list_checkpoints(), &found(190)),
            "another one may have read on"
        );
        assert!(hub.compare_checkpoints(&hub.list_checkpoints(), &copy));
        let error = hub.state().check(&mut handle).expect_err("another copy");
        assert_eq!(error.kind(), ErrorKind::Fenced);
    }
}

#[test]
fn a_replaced_reader_gets_an_error() {
    let hub = open_hub(100);
    let mut earlier = enter_stream(&hub, "one", 100);
    let mut later = enter_stream(&hub, "one", 100);
    let error = hub.state().check(&mut earlier).expect_err("taken");
    assert_eq!(error.kind(), ErrorKind::Fenced);
    hub.state().check(&mut later).expect("in order");
}

#[tokio::test(start_paused = true)]
async fn a_new_reader_waits_for_a_new_attempt() {
    let hub = Hub::new(Some(HELD_FOR));
    hub.close(Some(&Error::permanent("old")));
    let mut handle = hub.register(&consumer("one"), Lsn(0));
    assert!(tokio::time::timeout(HELD_FOR, hub.wait_for_session(&mut handle)).await.is_err());
    hub.close(Some(&Error::permanent("new")));
    assert_eq!(hub.wait_for_session(&mut handle).await.expect_err("refused").to_string(), "new");
}
