//! An append that is cancelled inside a savepoint leaves nothing, and its retry saves the event.

use postrider_servers::postgres::Version;
use tokio_postgres::error::SqlState;

use crate::retention::run;
use crate::support::{Fixture, on_both_versions, query_value};

on_both_versions! {
    a_call_that_is_cancelled_anywhere_appends_nothing_and_its_retry_once
}

/// Puts a step before each statement that begins a line in a function of the outbox. The step that
/// counts up to zero cancels the call. It is a condition, because `PERFORM` would change `FOUND`.
const ADD_STEPS: &str = r"CREATE SEQUENCE public.step MINVALUE -1000;
    CREATE FUNCTION public.step() RETURNS boolean LANGUAGE sql AS $$
        SELECT pg_cancel_backend(pg_backend_pid()) AND pg_sleep(60) IS NULL
        WHERE nextval('public.step') = 0
    $$;
    DO $$ DECLARE text text; BEGIN
        FOR text IN SELECT pg_get_functiondef(p.oid) FROM pg_proc p
            JOIN pg_language l ON l.oid = prolang
            WHERE pronamespace = 'postrider'::regnamespace AND lanname = 'plpgsql'
        LOOP
            EXECUTE regexp_replace(text,
                '((?:;|BEGIN|LOOP)\n(?: *--[^\n]*\n)* *)'
                '(?=(?:DELETE|EXECUTE|FOR|IF|INSERT|PERFORM|RETURN|SELECT|UPDATE|WITH)\M)',
                '\1IF public.step() THEN END IF; ', 'g');
        END LOOP;
    END $$";

/// Each call has the number of its events. `{id}` is another id in each round.
const CALLS: [(&str, i64); 6] = [
    ("SELECT postrider.append('k', 't', 'T', '1')", 1),
    ("SELECT postrider.append('k', 't', 'T', '1', id => '{id}', on_duplicate => 'ignore')", 1),
    (
        r#"SELECT postrider.outbox_append_many('[{"key":"k","topic":"t","type":"T","base64":"",
            "id":"{id}","not_before":"2099-01-01T00:00:00Z"}]', 'ignore')"#,
        1,
    ),
    (
        r#"SELECT postrider.outbox_append_many((SELECT json_agg(json_build_object('key', n::text,
            'topic', 't', 'type', 'T', 'base64', '', 'id', CASE n WHEN 1 THEN '{id}' END))
            FROM generate_series(1, 20) AS n)::text, 'ignore')"#,
        20,
    ),
    (
        r#"SELECT postrider.outbox_append_many('[{"key":"k","topic":"t","type":"T",
            "content_type":"c","base64":"","id":"{id}"}]', 'ignore')"#,
        1,
    ),
    (
        r#"SELECT postrider.outbox_append_many('[' || rtrim(repeat(
            '{"key":"k","topic":"t","type":"T","content_type":"c","base64":""},', 10), ',')
            || ']')"#,
        10,
    ),
];

async fn a_call_that_is_cancelled_anywhere_appends_nothing_and_its_retry_once(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    run(&client, ADD_STEPS).await;
    let count = "SELECT (SELECT count(*) FROM postrider.outbox)
        + (SELECT count(*) FROM postrider.outbox_later)";
    let mut expected = 0;
    for (call, events) in CALLS {
        for step in 1.. {
            let call = call.replace("{id}", &format!("018f0000-0000-7000-8000-{expected:012}"));
            let begin = format!("BEGIN; SELECT setval('step', -{step}); SAVEPOINT call; {call}");
            let Err(error) = client.batch_execute(&begin).await else {
                run(&client, "ROLLBACK").await;
                assert!(step > 3, "{call} has {step} steps");
                break;
            };
            assert_eq!(error.code(), Some(&SqlState::QUERY_CANCELED), "{call}: {error:?}");
            run(&client, &format!("ROLLBACK TO call; {call}; COMMIT")).await;
            expected += events;
            assert_eq!(query_value::<i64>(&client, count).await, expected, "{call} at {step}");
        }
    }
}
