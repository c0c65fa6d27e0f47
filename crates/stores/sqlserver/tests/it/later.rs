//! What the client sends and reads for later events, rates and attempts.

use std::time::Duration;

use postrider_core::*;

use crate::support::*;
use crate::tds::wire::{Type, Value};
use crate::tds::{Answer, ResultSet};

fn answer_text(value: &str) -> Answer {
    Answer::set(ResultSet::new(&[("result", Type::NVarCharMax)]).row([text(value)]))
}

#[tokio::test]
async fn a_time_goes_to_the_procedure_that_knows_it() {
    let (mock, store) = start_scripted(["", "true", "false"].map(answer_text).into()).await;
    let mut client = store.connect().await.expect("a connection");
    let last = Timestamp::from_millis(limits::MAX_NOT_BEFORE_MS);
    let events = [event("a", "1"), event("b", "{}").with_not_before(last).expect("valid")];
    let ids = store.outbox().append(&mut client, &events).await.expect("appended");
    let request = expect_last_request(&mock, "append_at");
    let Value::Text(json) = request.values()[0].clone() else { panic!("{request:?}") };
    let rows: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    assert!(rows[0]["not_before"].is_null());
    assert_eq!(rows[1]["not_before"], "9999-12-31T23:59:59.999Z");
    assert_eq!(rows[1]["base64"], "e30=");
    assert_eq!(rows[1]["id"], ids[1].to_string());
    for expected in [true, false] {
        assert_eq!(store.outbox().cancel(&mut client, ids[1]).await.expect("answered"), expected);
    }
    assert_eq!(expect_last_request(&mock, "cancel").values(), [text(&ids[1].to_string())]);
}

#[tokio::test]
async fn moves_counts_and_reservations_are_read_in_their_units() {
    let rows: [&[i64]; 3] = [&[2, -5], &[3, 7, 5_000], &[1_500]];
    let (mock, store) = start_scripted(rows.map(ResultSet::numbers).map(Answer::set).into()).await;
    let moved = Moved { events: 2, next_due_in: Some(Duration::ZERO) };
    assert_eq!(store.move_due(9).await.expect("moved"), moved);
    assert_eq!(expect_last_request(&mock, "later_move").values(), [int(9)]);
    let next_due_at = Some(Timestamp::from_millis(7));
    let counts = LaterCounts { waiting: 3, next_due_at, overdue: TTL };
    assert_eq!(store.count_later().await.expect("counted"), counts);
    let ahead = store.reserve_rate(&consumer("c"), Duration::from_millis(1), TTL).await;
    assert_eq!(ahead.expect("reserved"), Some(Duration::from_micros(1_500)));
    let sent = [text("c"), int(1_000), int(5_000_000)];
    assert_eq!(expect_last_request(&mock, "rate_reserve").values(), sent);
}

#[tokio::test]
async fn attempts_are_written_and_read_as_one_text() {
    let mut log = AttemptLog::default();
    let error = Error::permanent("refused").with_evidence(Evidence::new(422, "no vat_id"));
    log.push(error.to_attempt(Timestamp::from_millis(7)));
    let stored = log.encode().expect("one attempt");
    let (mock, store) = start_scripted(vec![Answer::nothing(), answer_text(&stored)]).await;
    let id = DeadLetterId::new(5);
    let parked = DeadLetterState::Parked;
    store.refuse(&lease(), id, parked, "again", 1, &log).await.expect("written");
    assert_eq!(expect_last_request(&mock, "dead_letter_refuse").values()[8], text(&stored));
    assert_eq!(store.attempt_log(id).await.expect("read"), log);
}

#[tokio::test]
async fn dead_letters_are_counted_by_the_server() {
    let (mock, store) = start_scripted(vec![Answer::set(ResultSet::numbers(&[7]))]).await;
    let filter = DeadLetterFilter { consumer: Some(consumer("c")), ..DeadLetterFilter::default() };
    assert_eq!(store.count(&filter).await.expect("counted"), 7);
    assert_eq!(expect_last_request(&mock, "dead_letter_count").values()[1], text("c"));
}
