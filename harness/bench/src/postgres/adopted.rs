//! What the triggers of an adopted table cost its writers, and how reading its deleted rows scales.
//!
//! Invariant: the baseline is the same adopted table without the triggers. The statements are
//! prepared and sent together, so that no round trip and no flush of the log hides their cost.

use std::time::Instant;

use anyhow::{Result, ensure};
use uuid::Uuid;

use super::BenchSettings;
use super::server::{BenchServer, Session, store};
use crate::figure::{Goal, Report};

const TRANSACTIONS: u64 = 5_000;
const MANY_ROWS: u64 = 200_000;
const INSERT: &str = "EXECUTE insert_row('ID');";
const DELETE: &str = "EXECUTE delete_row('ID');";

pub(super) async fn measure(
    report: &mut Report,
    measured: &BenchServer,
    setting: &BenchSettings,
) -> Result<()> {
    let database = measured.create_database()?;
    store(&database).await?;
    let session = Session::open(&database).await?;
    for table in ["with_triggers", "without", "many", "few"] {
        let sql = format!(
            "CREATE TABLE {table} (id uuid PRIMARY KEY, aggregatetype text, aggregateid text,
                type text, payload jsonb);
            SELECT postrider.adopt_table('{table}', add_columns => true)"
        );
        session.run(&sql).await?;
    }
    session
        .run("DROP FUNCTION postrider.without_keep CASCADE; SET synchronous_commit = off")
        .await?;

    let count = setting.scale(TRANSACTIONS);
    let both = [INSERT, DELETE].concat();
    for (figure, statements, goal) in [("insert", INSERT, 1.1), ("insert and delete", &both, 2.5)] {
        let mut pairs = Vec::new();
        for _ in 0..setting.runs {
            let ours = time_writes(&session, "with_triggers", statements, count).await?;
            pairs.push((ours, time_writes(&session, "without", statements, count).await?));
        }
        report.add_ratio(&format!("adopted: {figure}"), &pairs, "µs", Goal::AtMost(goal));
    }

    let (many, few) = (setting.scale(MANY_ROWS), setting.scale(MANY_ROWS / 10));
    fill_and_delete(&session, "many", many).await?;
    fill_and_delete(&session, "few", few).await?;
    let mut pairs = Vec::new();
    for _ in 0..setting.runs {
        let large = time_reading(&session, "many", many).await?;
        pairs.push((large, time_reading(&session, "few", few).await?));
    }
    let figure = "adopted: reading a deleted row, against a tenth of the backlog";
    report.add_ratio(figure, &pairs, "µs", Goal::AtMost(1.25));
    Ok(())
}

/// Returns the microseconds of one transaction with these statements.
async fn time_writes(session: &Session, table: &str, statements: &str, count: u64) -> Result<f64> {
    let prepare = format!(
        "DEALLOCATE ALL; PREPARE delete_row (uuid) AS DELETE FROM {table} WHERE id = $1;
        PREPARE insert_row (uuid) AS INSERT INTO {table}
            VALUES ($1, 'order', '42', 'Placed', jsonb_build_object('a', repeat('x', 200)))"
    );
    session.run(&prepare).await?;
    let format_one =
        |_| format!("BEGIN; {} COMMIT;", statements.replace("ID", &Uuid::new_v4().to_string()));
    let sql = String::from_iter((0..count).map(format_one));
    let began = Instant::now();
    session.run(&sql).await?;
    Ok(began.elapsed().as_secs_f64() * 1e6 / count as f64)
}

async fn fill_and_delete(session: &Session, table: &str, rows: u64) -> Result<()> {
    let sql = format!(
        "INSERT INTO {table} SELECT gen_random_uuid(), 'order', n::text, 'Placed',
            jsonb_build_object('a', repeat('x', 200)) FROM generate_series(1, {rows}) AS n;
        DELETE FROM {table}"
    );
    session.run(&sql).await?;
    session.run(&format!("VACUUM {table}")).await?;
    session.run(&format!("SELECT postrider.{table}_tick(0)")).await
}

/// Reads all events in pages of 1,000, and returns the microseconds for each event.
async fn time_reading(session: &Session, table: &str, rows: u64) -> Result<f64> {
    let began = Instant::now();
    let (mut position, mut total) = ((0_i64, 0_i64), 0);
    while total < rows {
        let sql = format!(
            "SELECT count(id), max(stamp), max(seq) FILTER (WHERE id IS NOT NULL)
            FROM postrider.{table}_read($1, $2, 1000, 1 << 30)"
        );
        let page = session.query_one(&sql, &[&position.0, &position.1]).await?;
        let events: i64 = page.get(0);
        ensure!(events > 0, "only {total} of {rows} deleted rows were read");
        (position, total) = ((page.get(1), page.get(2)), total + events.unsigned_abs());
    }
    Ok(began.elapsed().as_secs_f64() * 1e6 / rows as f64)
}
