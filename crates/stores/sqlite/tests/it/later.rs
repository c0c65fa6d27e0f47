//! Events for later by plain SQL, and what only SQLite promises of them.

use std::time::Duration;

use postrider_core::*;

use crate::support::{Fixture, builder, p};

const APPEND_AT: &str =
    "INSERT INTO postrider_append_at (not_before, key, topic, type) VALUES (?, 'a', 't', 'T')";

fn due_event() -> NewEvent {
    builder("a").not_before(Timestamp::default()).build().expect("valid")
}

#[tokio::test]
async fn a_time_is_read_exactly_or_refused_with_a_code() {
    let fixture = Fixture::new(1).await;
    let connection = fixture.connect();
    connection.execute_batch("PRAGMA trusted_schema = OFF").unwrap();
    for (given, stored) in [
        ("2027-01-31T09:00:00Z", "2027-01-31T09:00:00.000Z"),
        ("2027-01-31 09:00:00", "2027-01-31T09:00:00.000Z"),
        ("2027-01-31t09:00:00.5-01:30", "2027-01-31T10:30:00.500Z"),
        ("2028-02-29T23:59:59.9990001z", "2028-03-01T00:00:00.000Z"),
        ("9999-12-31T23:59:59.999000Z", "9999-12-31T23:59:59.999Z"),
    ] {
        connection.execute(APPEND_AT, [given]).unwrap();
        let last = "SELECT result ->> '$[#-1].not_before' FROM postrider_appended";
        assert_eq!(connection.query_row(last, [], |row| row.get(0)), Ok(stored.to_owned()));
    }
    let bad = [
        "now",
        "1800000000",
        "2027-01-31",
        "2027-01-31T09:00:00",
        "2027-02-30T09:00:00Z",
        "2027-01-31T09:00:00.1.2Z",
        "2027-01-31T09:00:00+99:00",
        "1969-12-31T23:59:59Z",
    ];
    for given in bad.map(Some).into_iter().chain([None]) {
        let error = connection.execute(APPEND_AT, [given]).unwrap_err();
        assert!(error.to_string().contains("[append.invalid]"), "{given:?}: {error}");
    }
    connection.execute_batch("INSERT INTO postrider_reset_for_tests VALUES ('')").unwrap();
    assert_eq!(fixture.store.count_later().await.unwrap().waiting, 0);
}

#[tokio::test]
async fn the_statements_of_the_page_cancel_an_event_or_publish_it_on_time() {
    let page = include_str!("../../../../../docs/later.md");
    let block = page.split("```").find(|block| block.contains("INTO postrider_append_at")).unwrap();
    let both = block.trim_start_matches("sql");
    let fixture = Fixture::new(1).await;
    fixture.connect().execute_batch(both).unwrap();
    fixture.connect().execute_batch(both.split_once(';').unwrap().0).unwrap();
    for (hours, moved) in [(71, 0), (1, 1)] {
        fixture.clock.advance(Duration::from_secs(hours * 3_600));
        assert_eq!(fixture.store.move_due(10).await.unwrap().events, moved);
    }
    assert_eq!(fixture.drain().await[0].event.payload(), r#"{"order": 42}"#);
}

#[tokio::test]
async fn the_released_view_treats_a_waiting_id_as_any_duplicate() {
    let fixture = Fixture::new(1).await;
    let id = fixture.append(vec![due_event()]).await[0];
    let insert = |verb: &str| {
        let sql = format!(
            "{verb} INTO postrider_append (id, key, topic, type)
             VALUES (?, 'b', 't', 'T'), (NULL, 'c', 't', 'T')"
        );
        fixture.connect().execute(&sql, [id.as_uuid().as_bytes()])
    };
    assert!(insert("INSERT").unwrap_err().to_string().contains("UNIQUE"));
    insert("INSERT OR IGNORE").unwrap();
    fixture.store.move_due(10).await.unwrap();
    let records = fixture.drain().await;
    assert_eq!(records.iter().map(|one| one.event.key().as_str()).collect::<Vec<_>>(), ["c", "a"]);
}

#[tokio::test]
async fn looking_for_due_events_does_not_wait_for_a_writer() {
    let fixture = Fixture::new(1).await;
    let writer = fixture.connect();
    writer.execute(APPEND_AT, ["9999-01-01T00:00:00Z"]).unwrap();
    writer.execute_batch("BEGIN IMMEDIATE").unwrap();
    assert_eq!(fixture.store.move_due(10).await.unwrap().events, 0);
}

#[tokio::test]
async fn an_unreadable_event_is_moved_and_stops_no_other() {
    let fixture = Fixture::new(1).await;
    fixture.append(vec![due_event(), due_event()]).await;
    let damage = "UPDATE postrider_later SET key = CAST(x'61ff' AS TEXT) WHERE number = 1";
    fixture.connect().execute_batch(damage).unwrap();
    fixture.store.move_due(10).await.unwrap();
    let page = fixture.read_page(&p(0, 1), &Position::START).await;
    assert!(matches!(page.entries[..], [Entry::Malformed(_), Entry::Record(_)]));
}

#[tokio::test]
async fn only_a_forced_removal_drops_waiting_events() {
    let fixture = Fixture::new(1).await;
    fixture.append(vec![due_event()]).await;
    assert!(fixture.store.remove(Some(0)).await.unwrap_err().chain().contains("for later"));
    fixture.store.remove(None).await.unwrap();
}

#[tokio::test]
async fn a_failed_move_loses_no_event_and_names_the_refused_one() {
    let fixture = Fixture::new(1).await;
    let ids = fixture.append(vec![due_event(), due_event()]).await;
    let edit = "UPDATE postrider_later SET key = '' WHERE number = 2";
    fixture.connect().execute_batch(edit).unwrap();
    let error = fixture.store.move_due(10).await.unwrap_err();
    assert!(error.to_string().contains(&ids[1].to_string()), "{error}");
    assert_eq!(fixture.store.count_later().await.unwrap().waiting, 2);
    assert!(fixture.drain().await.is_empty());
}
