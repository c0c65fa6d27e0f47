//! The deleted rows of an adopted table arrive, in order and under ids of their own, after a reset
//! of its sequences and in a copy of the database.

use std::collections::BTreeSet;

use postrider_core::{ErrorKind, Position, Record};
use postrider_servers::postgres::Version;

use crate::copies::{dump, init, run_cleanly};
use crate::deleted_rows::{Adopted, format_payloads};
use crate::support::{create_database, open_session, query_value};

const SET_BACK: &str = "DELETE FROM box; SELECT setval(oid, 1, false) FROM pg_class
    WHERE relkind = 'S' AND relnamespace = 'public'::regnamespace";

/// Runs `init`, and goes on from the stored checkpoint as a restarted relay does.
async fn repair(table: &mut Adopted) {
    table.store = init(&table.database.url(), "box").await;
    let sql = "SELECT position FROM postrider.checkpoint";
    let row = table.app.query_opt(sql, &[]).await.expect("read");
    let bytes = row.map(|row| row.get::<_, Vec<u8>>(0)).filter(|it| it.iter().any(|b| *b > 0));
    table.position =
        bytes.map_or(Position::START, |it| Position::from_bytes(&it).expect("a position"));
}

fn assert_distinct_ids(records: &[Record]) {
    let ids = BTreeSet::from_iter(records.iter().map(|it| it.event.id()));
    assert_eq!(ids.len(), records.len(), "{}", format_payloads(records));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_stops_the_feed_and_init_delivers_each_row_once() {
    for add_columns in [true, false] {
        for reset in ["TRUNCATE box RESTART IDENTITY", SET_BACK] {
            // The new rows stay below the old numbers or pass them, and stay or are deleted.
            for (read, pending, new) in [
                ("1; 2", "3", "4"),
                ("1; 2", "3", "4; 5; 6; 7; DELETE FROM box"),
                ("1; 2", "3", "4; DELETE FROM box; 5; 6; 7"),
                ("", "1; 2; 3", "4; 5; 6; 7"),
                ("", "1; 2; 3", "4; DELETE FROM box"),
            ] {
                let case = format!("{add_columns}: {read} | {pending} | {reset} | {new}");
                let mut table = Adopted::create(Version::V15, add_columns).await;
                table.run(read).await;
                let mut all = table.read_records().await;
                table.run(&format!("{pending}; {reset}; {new}")).await;
                assert_ne!(table.list_problems().await, "", "{case}");
                let error = table.read_entries().await.expect_err(&case);
                assert_eq!(error.kind(), ErrorKind::Corrupt, "{case}: {error}");
                repair(&mut table).await;
                table.run("8; DELETE FROM box").await;
                all.extend(table.read_records().await);
                let script = [read, pending, new, "8"].join(";");
                let numbers = script.split(';').map(str::trim).filter(|it| it.len() == 1);
                assert_eq!(format_payloads(&all), Vec::from_iter(numbers).join(" "), "{case}");
                assert_distinct_ids(&all);
                assert_eq!(table.list_problems().await, "", "{case}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_identity_needs_no_repair_and_restarts_only_the_applications_sequence() {
    let sql = "CREATE TABLE box (id uuid DEFAULT gen_random_uuid(), n serial, key text DEFAULT 'k',
        topic text DEFAULT 't', type text DEFAULT 'T', payload text)";
    let mut table = Adopted::create_with(Version::V15, sql, "'{}', true").await;
    table.run("1; 2").await;
    assert_eq!(table.read().await, "1 2");
    table.run("3; TRUNCATE box RESTART IDENTITY; 4").await;
    assert_eq!(table.read().await, "3 4");
    assert_eq!(query_value::<i32>(&table.app, "SELECT n FROM box").await, 1);
    assert_eq!(table.list_problems().await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sequence_that_is_set_to_the_last_remaining_id_repeats_no_uuid() {
    let mut table = Adopted::create(Version::V15, true).await;
    table.run("1; 2").await;
    let mut all = table.read_records().await;
    table.run("3; DELETE FROM box WHERE id = 3; SELECT setval('box_id_seq', 2)").await;
    all.extend(table.read_records().await);
    table.run("4").await;
    table.read_entries().await.expect_err("the id was used");
    repair(&mut table).await;
    all.extend(table.read_records().await);
    assert_eq!(format_payloads(&all), "1 2 3 4");
    assert_distinct_ids(&all);
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_that_the_application_assigns_itself_raise_no_alarm() {
    let mut table = Adopted::create(Version::V15, true).await;
    table.run("0; DELETE FROM box").await;
    assert_eq!(table.read().await, "0");
    for id in [2, 3, 1_000] {
        table.run(&format!("INSERT INTO box (id) VALUES ({id}); DELETE FROM box")).await;
        assert_eq!(table.list_problems().await, "");
        assert_eq!(table.read().await, "0");
    }
    table
        .run(
            "INSERT INTO box (id) VALUES (7);
            WITH d AS (DELETE FROM box RETURNING id) INSERT INTO box (id) SELECT id FROM d",
        )
        .await;
    assert_eq!(table.read().await, "0 0");
}

#[tokio::test(flavor = "multi_thread")]
async fn init_delivers_a_row_that_took_the_number_of_a_delivered_one() {
    let mut table = Adopted::create(Version::V15, false).await;
    table.run("1; 2; 3").await;
    let mut all = table.read_records().await;
    table
        .run("DELETE FROM box WHERE id = 2; INSERT INTO box (id, payload) VALUES (2, '4'); 5")
        .await;
    table.read_entries().await.expect_err("the number was used");
    repair(&mut table).await;
    all.extend(table.read_records().await);
    assert_eq!(format_payloads(&all), "1 2 3 4 5");
    assert_distinct_ids(&all);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_dump_delivers_its_kept_rows_and_gives_new_rows_other_ids() {
    for add_columns in [true, false] {
        for has_sequences in [true, false] {
            let mut table = Adopted::create(Version::V15, add_columns).await;
            table.run("1; DELETE FROM box").await;
            assert_eq!(table.read().await, "1");
            table.run("2; 3; DELETE FROM box WHERE id = 2").await;
            let mut script = dump(&table.database.url(), &[]);
            if !has_sequences {
                script = script.replace("\nSELECT pg_catalog.setval", "\n--");
            }
            table.run("4; DELETE FROM box").await;
            let mut all = table.read_records().await.split_off(2);

            let database = create_database(Version::V15).await;
            run_cleanly(&database.url(), &script);
            let app = open_session(&database.url()).await;
            let store = init(&database.url(), "box").await;
            let mut copy = Adopted { app, store, position: Position::START, database };
            copy.run("5; DELETE FROM box").await;
            repair(&mut copy).await;
            all.extend(copy.read_records().await);
            assert_eq!(format_payloads(&all), "4 2 3 5", "{add_columns} {has_sequences}");
            assert_distinct_ids(&all);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_is_being_deleted_while_a_copy_is_noticed_gets_the_id_of_the_copy() {
    let mut table = Adopted::create(Version::V15, true).await;
    let script = dump(&table.database.url(), &[]);
    table.run("1; 2; DELETE FROM box").await;
    let mut all = table.read_records().await;

    let database = create_database(Version::V15).await;
    run_cleanly(&database.url(), &script);
    let (app, writer) = (open_session(&database.url()).await, open_session(&database.url()).await);
    let store = init(&database.url(), "box").await;
    let mut copy = Adopted { app, store, position: Position::START, database };
    copy.run("3").await;
    // This transaction waits for nothing, and nothing waits for it.
    writer.batch_execute("BEGIN; DELETE FROM box").await.expect("deleted");
    copy.run("SELECT postrider.box_ids(NULL, false)").await;
    writer.batch_execute("COMMIT").await.expect("committed");
    all.extend(copy.read_records().await);
    assert_eq!(format_payloads(&all), "1 2 3");
    assert_distinct_ids(&all);
}
