//! A call that is cancelled keeps its transaction. It must append all of its events or none.

use mysql_async::prelude::Queryable;
use postrider_core::{LaterEvents, Position};
use postrider_servers::mysql::Version;

use crate::support::Fixture;

on_all_servers! {
    a_call_that_is_cancelled_anywhere_appends_nothing_and_its_retry_once
    a_cancellation_that_is_cancelled_anywhere_leaves_the_id_usable
}

const STEP: &str = "SET @step = @step + 1; IF @step = 0 THEN KILL QUERY CONNECTION_ID(); END IF;\n";
const PAST: &str = "2020-01-01T00:00:00Z";

/// Counts `@step` up before each statement of an append, and cancels the call at zero. The result
/// of a batch comes after its last write, so it gets no step.
fn add_steps(script: String) -> String {
    let (before, rest) = script.split_at(script.find("EXISTS postrider_lock_key(").unwrap());
    let (appends, after) = rest.split_at(rest.find("EXISTS postrider_first_time(").unwrap());
    let mut edited = before.to_owned();
    let mut is_between = false;
    for line in appends.split_inclusive('\n') {
        let code = line.trim();
        let verbs = [
            "/*M!",
            "CALL",
            "DELETE",
            "DO",
            "PREPARE",
            "EXECUTE",
            "DEALLOCATE",
            "INSERT",
            "RELEASE",
            "SAVEPOINT",
            "UPDATE",
        ];
        if is_between && verbs.iter().any(|verb| code.starts_with(verb)) {
            edited += STEP;
        }
        if !code.starts_with("--") {
            is_between = [";", "THEN", "ELSE"].iter().any(|end| code.ends_with(end));
        }
        edited += line;
    }
    edited + after
}

/// Returns each kind of call with the numbers of its events.
fn list_calls(round: u32) -> [(String, &'static [u64]); 6] {
    let id = |n: u32| format!("018f0000-0000-7000-8000-{round:010}{n:02}");
    let one = |n, due| {
        let id = id(n);
        format!("CALL postrider_append('k', 't', 'T', '1', NULL, NULL, '{id}', 'fail', {due})")
    };
    let event = r#""key":"k","topic":"t","type":"T""#;
    let batch = format!(
        r#"CALL postrider_append_many('[{{{event},"base64":"MQ==","id":"{}"}},
            {{{event},"base64":"Mw==","id":"{}","not_before":"{PAST}"}},
            {{{event},"base64":"Mg=="}}]', 'ignore')"#,
        id(3),
        id(4)
    );
    let first = |n| format!(r#"{{{event},"base64":"MQ==","id":"{}"}}"#, id(n));
    let second = format!(r#"{{{event},"base64":"Mg=="}}"#);
    [
        ("CALL postrider_append_json('k', 't', 'T', '1')".to_owned(), &[1]),
        (one(1, "NULL".to_owned()), &[1]),
        (one(2, format!("'{PAST}'")), &[1]),
        (batch, &[1, 2, 3]),
        (format!("CALL postrider_append_many('[{}]', 'ignore')", first(5)), &[1]),
        (format!("CALL postrider_append_many('[{},{second}]', 'fail')", first(6)), &[1, 2]),
    ]
}

async fn a_call_that_is_cancelled_anywhere_appends_nothing_and_its_retry_once(version: Version) {
    let fixture = Fixture::edited(version, 1, add_steps).await;
    let mut tx = fixture.begin().await;
    let mut after = Position::START;
    let mut read_new = async || {
        let mut numbers = fixture.read_numbers(&after).await;
        while fixture.store.move_due(9).await.unwrap().events > 0 {
            numbers = fixture.read_numbers(&after).await;
        }
        if let Some(last) = fixture.read_after(&after).await.last() {
            after = last.position().clone();
        }
        numbers
    };
    let mut round = 0;
    for kind in 0..6 {
        'steps: for step in 1.. {
            // The retry comes at once, after a commit, or after it is cancelled itself.
            for (commits, cancellations) in [(false, 1), (true, 1), (false, 2)] {
                round += 1;
                let (call, expected) = &list_calls(round)[kind];
                let case = format!("{call} at step {step}, {commits}, {cancellations}");
                for _ in 0..cancellations {
                    tx.query_drop(format!("SET @step = -{step}")).await.unwrap();
                    let Err(error) = tx.query_drop(call).await else {
                        tx.query_drop("ROLLBACK; BEGIN").await.unwrap();
                        assert!(step > 6, "{case}");
                        break 'steps;
                    };
                    assert!(error.to_string().contains("interrupted"), "{case}: {error}");
                }
                let listed: String =
                    tx.query_first("CALL postrider_appended()").await.unwrap().unwrap();
                assert_eq!(listed, "[]", "{case}");
                if commits {
                    tx.query_drop("COMMIT; BEGIN").await.unwrap();
                    assert_eq!(read_new().await, [0; 0], "{case}");
                }
                tx.query_drop(format!("SET @step = NULL; {call}; COMMIT; BEGIN")).await.unwrap();
                assert_eq!(read_new().await, *expected, "{case}");
            }
        }
    }
    assert_eq!(fixture.sql("SELECT COUNT(*) FROM postrider_outbox"), "0");
}

/// Whether or not the event waited before, appending it with `ignore` must make it wait.
async fn a_cancellation_that_is_cancelled_anywhere_leaves_the_id_usable(version: Version) {
    let fixture = Fixture::edited(version, 1, add_steps).await;
    let mut tx = fixture.begin().await;
    for (round, (step, waits)) in (1..).zip((1..9).flat_map(|step| [(step, false), (step, true)])) {
        let id = format!("018f0000-0000-7000-8000-{round:012}");
        let append = format!(
            "SET @step = NULL;
            CALL postrider_append('k', 't', 'T', '', NULL, NULL, '{id}', 'ignore', '{PAST}');
            COMMIT; BEGIN"
        );
        if waits {
            tx.query_drop(&append).await.unwrap();
        }
        tx.query_drop(format!("SET @step = -{step}")).await.unwrap();
        let ended = tx.query_drop(format!("CALL postrider_cancel('{id}')")).await;
        assert!(step < 8 || ended.is_ok(), "the steps do not cover the call");
        tx.query_drop(format!("COMMIT; BEGIN; {append}")).await.unwrap();
        fixture.store.move_due(9).await.unwrap();
        assert_eq!(fixture.read_after(&Position::START).await.len(), round, "{step}, {waits}");
    }
}
