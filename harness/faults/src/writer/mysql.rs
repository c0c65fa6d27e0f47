//! Writers on MySQL and MariaDB, with the server's default isolation.
//!
//! Invariant: an event and its row of truth are written in one transaction, the row while the
//! append holds the key's lock.

use std::time::{Duration, Instant};

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine};
use postrider_app::Outbox;
use postrider_core::{ContentType, EventId, EventType, Headers, Key, NewEvent, Topic};
use postrider_servers::mysql::Server;
use postrider_store_mysql::mysql_async::prelude::Queryable;
use postrider_store_mysql::mysql_async::{Conn, Transaction, TxOpts};
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{BINARY, TOPIC, choose_types, generate_payload, pick_key};
use crate::fixture::WRITER_HEADER;
use crate::mysql_cluster::{connect, retry};
use crate::schedule::create_rng;
use crate::writer::volume::Volume;

/// Longest that an application waits for a transaction of its own.
const GIVE_UP: Duration = Duration::from_secs(4);
/// A writer ends after so many transactions in a row, so that it writes after a long restart too.
const LAST_TRANSACTIONS: u32 = 10;
const MAX_OVERTIME: Duration = Duration::from_secs(30);
const TRUTH: &str =
    "INSERT INTO fault_truth (id, `key`, topic, type, content_type, writer, payload) VALUES";

/// The arguments of a writer's process.
#[derive(clap::Args)]
pub struct WriterTask {
    url: String,
    #[arg(long)]
    length_ms: u64,
    #[arg(long)]
    largest: usize,
    #[arg(long)]
    name: String,
    #[arg(long)]
    seed: u64,
    #[arg(long)]
    index: u64,
}

impl WriterTask {
    /// Writes until the time is over. After any failure it connects again.
    ///
    /// # Errors
    /// When there is no runtime.
    pub fn run(&self) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut rng = create_rng(self.seed, self.index, &self.name);
        let volume = Volume::from_output()?;
        let begun = Instant::now();
        let end = begun + Duration::from_millis(self.length_ms);
        let mut session = None;
        let mut in_a_row = 0;
        while volume.needs_more(begun, end - begun)
            || in_a_row < LAST_TRANSACTIONS && end.elapsed() < MAX_OVERTIME
        {
            let write = self.run_transaction(&mut session, &mut rng);
            in_a_row += 1;
            let written = runtime.block_on(async { tokio::time::timeout(GIVE_UP, write).await? });
            if written.map(|events| volume.add(events.into())).is_err() {
                session = None;
                in_a_row = 0;
            }
            std::thread::sleep(Duration::from_millis(rng.random_range(1..20)));
        }
        Ok(())
    }

    /// Returns how many events it has committed.
    async fn run_transaction(&self, session: &mut Option<Conn>, rng: &mut StdRng) -> Result<u32> {
        let session = match session {
            Some(session) => session,
            None => session.insert(connect(&self.url).await?),
        };
        let mut tx = session.start_transaction(TxOpts::default()).await?;
        if rng.random_bool(0.05) {
            tx.query_drop("SAVEPOINT undone").await?;
            self.append(&mut tx, 1, rng).await?;
            tx.query_drop("ROLLBACK TO undone").await?;
        }
        let events = if rng.random_bool(0.02) { 40 } else { rng.random_range(1..=4) };
        self.append(&mut tx, events, rng).await?;
        if rng.random_bool(0.2) {
            let longest = if rng.random_bool(0.05) { 150 } else { 15 };
            tokio::time::sleep(Duration::from_millis(rng.random_range(1..longest))).await;
        }
        Ok(if rng.random_bool(0.1) {
            tx.rollback().await.map(|()| 0)
        } else {
            tx.commit().await.map(|()| events)
        }?)
    }

    async fn append(&self, tx: &mut Transaction<'_>, count: u32, rng: &mut StdRng) -> Result<()> {
        let mut events = Vec::new();
        let mut rows = Vec::new();
        for _ in 0..count {
            let id = Uuid::now_v7();
            // The default collation would take both spellings for one key.
            let key = pick_key(rng);
            let key = if rng.random_bool(0.3) { key.to_uppercase() } else { key };
            let is_json = rng.random_bool(0.3);
            let (event_type, content_type) = choose_types(is_json);
            let payload = generate_payload(id, is_json, self.largest, rng);
            let mut headers = Headers::new();
            headers.insert(WRITER_HEADER, self.name.as_str())?;
            let topic = Topic::new(TOPIC)?;
            let event = NewEvent::builder(Key::new(&*key)?, topic, EventType::new(event_type)?)
                .id(EventId::from_uuid(id))
                .headers(headers)
                .payload(ContentType::new(content_type)?, payload.clone());
            events.push(event.build()?);
            rows.push((id.into_bytes(), key, TOPIC, event_type, content_type, &self.name, payload));
        }
        if rng.random_bool(0.5) {
            Outbox::new().append(&mut *tx, &events).await?;
        } else {
            // The language packages leave the ids to the server, which then takes other paths.
            let batch = Value::from_iter(rows.iter().map(|row| {
                let (_, key, topic, event_type, content_type, writer, payload) = row;
                json!({ "key": key, "topic": topic, "type": event_type,
                    "content_type": content_type, "headers": { WRITER_HEADER: writer },
                    "base64": BASE64_STANDARD.encode(payload) })
            }));
            let call = "CALL postrider_append_many(?, 'fail')";
            let ids: Option<String> = tx.exec_first(call, (batch.to_string(),)).await?;
            for (row, id) in rows.iter_mut().zip(ids.unwrap_or_default().split(',')) {
                row.0 = Uuid::parse_str(id)?.into_bytes();
            }
        }
        Ok(tx.exec_batch(format!("{TRUTH} (?, ?, ?, ?, ?, ?, ?)"), rows).await?)
    }
}

/// Appends by SQL and commits after `length`, when later events have long been delivered. With
/// `is_prepared` it waits as a prepared XA transaction, which outlives a restart.
pub(crate) fn hold_open(
    server: &Server,
    database: &str,
    length: Duration,
    is_prepared: bool,
) -> Result<()> {
    let id = Uuid::now_v7();
    let hex = id.simple();
    let names = format!("'köld/0', '{TOPIC}', 'Held'");
    let append = format!(
        "CALL postrider_append({names}, x'{hex}', '{BINARY}',
            JSON_OBJECT('{WRITER_HEADER}', 'holder'), '{id}', NULL, NULL);
        {TRUTH} (x'{hex}', {names}, '{BINARY}', 'holder', x'{hex}')"
    );
    let script = if is_prepared {
        format!("XA START '{hex}'; {append}; XA END '{hex}'; XA PREPARE '{hex}'")
    } else {
        format!("BEGIN; {append}; DO SLEEP({}); COMMIT", length.as_secs_f64())
    };
    // It may lose its connection as any client may.
    let _ = server.sql(database, &script);
    if !is_prepared {
        return Ok(());
    }
    std::thread::sleep(length);
    retry(|| {
        if server.sql(database, "XA RECOVER")?.contains(&hex.to_string()) {
            server.sql(database, &format!("XA COMMIT '{hex}'"))?;
        }
        Ok(())
    })
}
