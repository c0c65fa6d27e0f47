//! What an append costs the server, through the call that the language packages make.
//!
//! Invariant: both sides of a pair send the same events as text, in transactions of the same size.
//! Only the processor time of the connection's thread counts, so the disk's speed does not.

use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::mysql::Server;
use postrider_store_mysql::mysql_async::Conn;
use postrider_store_mysql::mysql_async::prelude::Queryable;
use serde_json::{Value, json};
use uuid::Uuid;

use super::tables::{connect, create_backlog};
use crate::figure::{Goal, Report};
use crate::fixtures::{PAYLOAD_BYTES, as_f64};

const THREAD_IN_MYSQL: &str =
    "SELECT thread_os_id FROM performance_schema.threads WHERE processlist_id = CONNECTION_ID()";
const THREAD_IN_MARIADB: &str =
    "SELECT tid FROM information_schema.processlist WHERE id = CONNECTION_ID()";
/// The packages add this header while a trace is active.
const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
/// Three bytes of payload are four characters of base64.
const TRIPLES: usize = PAYLOAD_BYTES.div_ceil(3);

pub(super) async fn measure(report: &mut Report, server: &Server, runs: usize) -> Result<()> {
    let events = report.size().pick(100, 1_000, 3_000);
    let (database, _) = create_backlog(server, 0).await?;
    database.sql("CREATE TABLE plain_outbox LIKE postrider_outbox")?;
    let mut session = connect(&database).await?;
    let sql = if database.version().is_mariadb() { THREAD_IN_MARIADB } else { THREAD_IN_MYSQL };
    let thread: u64 = session.query_first(sql).await?.context("find the connection's thread")?;
    let most_for_batch = if database.version().is_mariadb() { 4.1 } else { 3.2 };
    // The server parses a procedure at a connection's first call.
    for size in [1, 100] {
        write(&mut session, format_call, 100, size).await?;
    }
    for (name, size, most) in [("one event", 1, 1.6), ("100 events", 100, most_for_batch)] {
        let mut pairs = Vec::new();
        for round in 0..runs {
            let mut costs = [0.0; 2];
            for side in [round % 2, 1 - round % 2] {
                let format = if side == 0 { format_call } else { format_insert };
                let before = read_cpu_micros(thread)?;
                write(&mut session, format, events, size).await?;
                costs[side] = (read_cpu_micros(thread)? - before) / as_f64(events as u64);
            }
            pairs.push(<(f64, f64)>::from(costs));
        }
        let figure = format!("append of {name} against a plain insert");
        report.add_ratio(&figure, &pairs, "µs/event", Goal::AtMost(most));
    }
    Ok(())
}

/// Writes so many events, `size` in each transaction. Each has a new key, which costs the most.
async fn write(
    session: &mut Conn,
    format: fn(&[String]) -> String,
    events: usize,
    size: usize,
) -> Result<()> {
    let keys = Vec::from_iter((0..events).map(|_| Uuid::now_v7().to_string()));
    for keys in keys.chunks(size) {
        session.query_drop("BEGIN").await?;
        session.query_drop(format(keys)).await?;
        session.query_drop("COMMIT").await?;
    }
    Ok(())
}

fn format_call(keys: &[String]) -> String {
    let events = Value::from_iter(keys.iter().map(|key| {
        json!({ "key": key, "topic": "orders", "type": "OrderPlaced", "content_type": "text/plain",
            "headers": { "traceparent": TRACE }, "base64": "eHh4".repeat(TRIPLES) })
    }));
    format!("CALL postrider_append_many('{events}', 'fail')")
}

fn format_insert(keys: &[String]) -> String {
    let payload = "xxx".repeat(TRIPLES);
    let headers = json!({ "traceparent": TRACE });
    let names = "'orders', 'OrderPlaced', 'text/plain'";
    let rows = Vec::from_iter(keys.iter().map(|key| {
        let id = Uuid::now_v7().simple();
        format!("(0, x'{id}', '{key}', {names}, '{headers}', '{payload}')")
    }));
    format!(
        "INSERT INTO plain_outbox
            (appended_ms, id, `key`, topic, type, content_type, headers, payload)
        VALUES {}",
        rows.join(",")
    )
}

fn read_cpu_micros(thread: u64) -> Result<f64> {
    let text = std::fs::read_to_string(format!("/proc/{thread}/schedstat"))
        .context("read the server's processor time")?;
    let nanos = text.split(' ').next().unwrap_or_default().parse()?;
    Ok(Duration::from_nanos(nanos).as_secs_f64() * 1e6)
}
