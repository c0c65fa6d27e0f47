//! The history, the list of relays and newer tables, against the stand-in.

use postrider_core::limits::HISTORY_ENTRIES;
use postrider_core::{History, HistoryRow, Leases, Timestamp};
use postrider_store_sqlserver::{SCHEMA_VERSION, SchemaOnOpen, SqlServerStore};

use crate::support::{
    answer_open_request, expect_last_request, group, int, options, relay_id, start_scripted, text,
};
use crate::tds::wire::Type;
use crate::tds::{Answer, Mock, ResultSet};

#[tokio::test]
async fn an_entry_is_written_once_and_read_back() {
    let columns = [("number", Type::BigInt), ("at_ms", Type::BigInt), ("entry", Type::NVarCharMax)];
    let rows = ResultSet::new(&columns).row([int(7), int(1_000), text("{}")]);
    let answers = [ResultSet::numbers(&[1]), ResultSet::numbers(&[0]), rows];
    let (mock, store) = start_scripted(answers.map(Answer::set).into()).await;
    assert!(store.insert_row(HISTORY_ENTRIES + 2, "{}").await.expect("written"));
    assert_eq!(
        expect_last_request(&mock, "history_insert").values(),
        [int(10_002), text("{}"), int(2)]
    );
    assert!(!store.insert_row(1, "{}").await.expect("answered"));
    let row = HistoryRow { number: 7, at: Timestamp::from_millis(1_000), text: "{}".to_owned() };
    assert_eq!(store.read_rows(None, 5).await.expect("read"), [row]);
    assert_eq!(expect_last_request(&mock, "history_read").values(), [int(i64::MAX), int(5)]);
}

#[tokio::test]
async fn relays_are_listed_without_joining() {
    let live = ResultSet::new(&[("relay", Type::NVarChar(255))]).row([text("relay-1")]);
    let (mock, store) = start_scripted(vec![Answer::set(live)]).await;
    assert_eq!(store.relays(&group()).await.expect("listed"), [relay_id("relay-1")]);
    assert_eq!(expect_last_request(&mock, "lease_relays").values(), [text("group")]);
}

/// The second case is a newer program that upgrades while this one waits for the lock.
#[tokio::test]
async fn newer_compatible_tables_are_used_and_no_script_runs_on_them() {
    for (first, requests) in [(SCHEMA_VERSION + 1, 2), (0, 4)] {
        let mut first = Some(first);
        let mock = Mock::start(move |request| {
            if request.sql().contains("as version") {
                let version = first.take().unwrap_or(SCHEMA_VERSION + 1);
                return Answer::set(ResultSet::numbers(&[version, SCHEMA_VERSION]));
            }
            answer_open_request(request).unwrap_or_else(Answer::nothing)
        })
        .await;
        SqlServerStore::open(options(&mock).on_open(SchemaOnOpen::Migrate)).await.expect("opened");
        assert_eq!(mock.requests().len(), requests);
    }
}

#[test]
fn the_script_records_this_version_and_its_compatibility() {
    let script = include_str!("../../schema/outbox/21_version.sql");
    assert!(script.contains(&format!("[migration] (version) values ({SCHEMA_VERSION})")));
    assert!(script.contains(&format!("compatible_from) values ({SCHEMA_VERSION}, ")));
}
