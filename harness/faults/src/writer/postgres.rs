//! A writer on PostgreSQL: an application with one connection that it loses now and then.
//!
//! Invariant: an event and its row of truth are written in one transaction, the row while the
//! append holds the key's lock. Whether a commit with an unknown end took place is decided by the
//! truth alone, and what did not is appended again under the same ids.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postrider_app::Outbox;
use postrider_core::{ContentType, EventId, EventType, Headers, Key, NewEvent, Topic};
use postrider_store_postgres::tokio_postgres::types::{ToSql, Type};
use postrider_store_postgres::tokio_postgres::{Client, NoTls, Transaction, connect};
use rand::RngExt;
use rand::rngs::StdRng;
use uuid::Uuid;

use super::{LARGEST, TOPIC, choose_types, generate_payload, pick_key};
use crate::fixture::WRITER_HEADER;
use crate::writer::volume::Volume;

/// Longest that an application waits for a transaction of its own.
const GIVE_UP: Duration = Duration::from_secs(4);
/// Pause before a lost connection is opened again.
const RECONNECT_AFTER: Duration = Duration::from_millis(20);
/// Longest that a writer goes on until it has committed as many events as its task demands.
const GIVE_UP_EVENTS: Duration = Duration::from_secs(180);
/// How long somebody tries to commit what is prepared.
const INSIST: Duration = Duration::from_secs(20);

/// Writes the row of truth of an event of this very transaction.
const TRUTH: &str = "INSERT INTO fault.truth
        (id, key, topic, type, content_type, writer, payload, xid, seq)
    SELECT o.id, o.key, o.topic, o.type, o.content_type, $2, o.payload, o.xid, o.seq
    FROM postrider.outbox AS o WHERE o.xid = pg_current_xact_id() AND o.id = $1";

/// As people append who have no library.
const APPEND_BY_SQL: &str = "SELECT postrider.append($1, $2, $3, $4::bytea, $5, $6::json, $7)";

/// As the packages for other languages append. It locks the keys.
const APPEND_MANY: &str = "SELECT postrider.outbox_append_many($1)";

/// Takes no key lock: right only under a key that nobody else writes at the same time.
const INSERT: &str = "INSERT INTO postrider.outbox (id, key, topic, type, content_type, headers,
    payload) VALUES ($7, $1, $2, $3, $5, $6::json, $4)";

/// A writer's task.
#[derive(Debug, Clone, Copy)]
pub struct WriterTask<'a> {
    /// Where it writes.
    pub url: &'a str,
    /// Its own name, for the events' headers.
    pub name: &'a str,
    /// How long.
    pub length: Duration,
    /// Whether it appends again what a commit with an unknown end may have lost.
    pub retries: bool,
    /// How many events it commits at least, also if that takes longer than `length`.
    pub events: Option<u64>,
    /// The largest payload, in bytes.
    pub largest: usize,
}

/// How an event is appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AppendMethod {
    Library,
    Package,
    Function,
    Insert,
}

/// An event that is to be written.
#[derive(Debug, Clone)]
struct Draft {
    proxy: AppendMethod,
    id: Uuid,
    /// Whether the library or package is given the id.
    given: bool,
    key: String,
    json: bool,
    payload: Vec<u8>,
}

/// A business transaction.
#[derive(Debug, Clone)]
struct Plan {
    drafts: Vec<Draft>,
    /// From which draft on a savepoint is rolled back, and to which.
    undone: Option<(usize, usize)>,
    /// Whether all of them are appended in one call.
    at_once: bool,
    hold: Duration,
    rolls_back: bool,
}

/// Writes until the time is over. Refusals undo a transaction; lost connections are opened again.
///
/// # Errors
/// When there is no runtime.
pub fn run(task: WriterTask<'_>, rng: StdRng) -> Result<()> {
    create_runtime()?.block_on(write(task, Volume::from_output()?, rng));
    Ok(())
}

fn create_runtime() -> Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().context("start the runtime")
}

async fn open(url: &str) -> Result<Client> {
    let (client, connection) = connect(url, NoTls).await.context("connect")?;
    #[expect(clippy::disallowed_methods, reason = "it ends with its client")]
    tokio::spawn(connection);
    Ok(client)
}

/// What takes too long has failed.
async fn run_with_timeout<T>(attempt: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(GIVE_UP, attempt).await.context("wait for the database")?
}

async fn write(task: WriterTask<'_>, volume: Volume, mut rng: StdRng) {
    let begun = Instant::now();
    let mut client: Option<Client> = None;
    let mut number = 0_u64;
    let mut committed = 0_u64;
    while volume.needs_more(begun, task.length)
        || committed < task.events.unwrap_or(0) && begun.elapsed() < GIVE_UP_EVENTS
    {
        number += 1;
        let connected = match client.take().filter(|client| !client.is_closed()) {
            Some(client) => Ok(client),
            None => run_with_timeout(open(task.url)).await,
        };
        let Ok(mut connected) = connected else {
            tokio::time::sleep(RECONNECT_AFTER).await;
            continue;
        };
        let plan = plan(task.largest, &mut rng);
        let tried = run_transaction(&mut connected, task.name, &plan);
        // What was refused, an application tells its user; then it goes on.
        let tried = tokio::time::timeout(GIVE_UP, tried).await;
        let events = if matches!(tried, Ok(Ok(()))) { plan.count_committed() } else { 0 };
        committed += events;
        volume.add(events);
        let known = tried.is_ok() && !connected.is_closed();
        client = if known {
            Some(connected)
        } else if task.retries {
            settle(&task, &plan).await.ok()
        } else {
            None
        };
        let pause = if number.is_multiple_of(40) { 60 } else { rng.random_range(1..12) };
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
}

/// Looks into the truth for a transaction whose end is unknown, and does it again unless it is
/// there.
async fn settle(task: &WriterTask<'_>, plan: &Plan) -> Result<Client> {
    let mut client = run_with_timeout(open(task.url)).await?;
    let again = plan.to_retry();
    let Some(first) = again.drafts.first().filter(|_| !plan.rolls_back) else { return Ok(client) };
    let found = async {
        let look = "SELECT FROM fault.truth WHERE id = $1";
        Ok(!client.query_typed(look, &[(&first.id, Type::UUID)]).await?.is_empty())
    };
    if !run_with_timeout(found).await? {
        // The old commit may still be under way: then it wins, and this is refused as a repetition.
        run_with_timeout(run_transaction(&mut client, task.name, &again)).await?;
    }
    Ok(client)
}

impl Plan {
    /// How many events are there if it ends as planned.
    fn count_committed(&self) -> u64 {
        let undone = self.undone.map_or(0, |(first, last)| last + 1 - first);
        if self.rolls_back { 0 } else { (self.drafts.len() - undone) as u64 }
    }

    /// What of it can be done again and be distinguished from what was done before.
    fn to_retry(&self) -> Self {
        let kept = |(at, draft): &(usize, &Draft)| {
            let undone = self.undone.is_some_and(|(first, last)| (first..=last).contains(at));
            let is_sql = matches!(draft.proxy, AppendMethod::Function | AppendMethod::Insert);
            !undone && (draft.given || is_sql)
        };
        let drafts = self.drafts.iter().enumerate().filter(kept);
        Self {
            drafts: drafts.map(|(_, draft)| draft.clone()).collect(),
            undone: None,
            hold: Duration::ZERO,
            ..*self
        }
    }
}

fn plan(largest: usize, rng: &mut StdRng) -> Plan {
    let events = if rng.random_bool(0.02) { 40 } else { rng.random_range(1..=4) };
    let mut drafts: Vec<Draft> = (0..events).map(|_| generate_draft(largest, rng)).collect();
    if rng.random_bool(0.05) {
        drafts = generate_alike_drafts(largest, rng);
    }
    let undone = (rng.random_bool(0.15)).then(|| {
        let first = rng.random_range(0..drafts.len());
        (first, rng.random_range(first..drafts.len()))
    });
    if rng.random_bool(0.7) {
        // In one order for all, as an application does that wants no deadlocks.
        drafts.sort_by(|a, b| a.key.cmp(&b.key));
    }
    let long = if rng.random_bool(0.1) { 250 } else { 15 };
    let holds = rng.random_bool(0.25);
    Plan {
        drafts,
        undone,
        at_once: rng.random_bool(0.6),
        hold: Duration::from_millis(if holds { rng.random_range(1..long) } else { 0 }),
        rolls_back: rng.random_bool(0.1),
    }
}

/// Returns a batch for the shortcut of `append_many`: ten or more events of one type, without ids.
fn generate_alike_drafts(largest: usize, rng: &mut StdRng) -> Vec<Draft> {
    let json = rng.random_bool(0.3);
    let ids = (0..rng.random_range(10..16)).map(|_| Uuid::now_v7());
    Vec::from_iter(ids.map(|id| {
        let payload = generate_payload(id, json, largest, rng);
        Draft { proxy: AppendMethod::Package, id, given: false, key: pick_key(rng), json, payload }
    }))
}

fn generate_draft(largest: usize, rng: &mut StdRng) -> Draft {
    let id = Uuid::now_v7();
    let json = rng.random_bool(0.3);
    let proxy = match rng.random_range(0..10) {
        0 | 1 => AppendMethod::Function,
        2 => AppendMethod::Insert,
        3 | 4 => AppendMethod::Package,
        _ => AppendMethod::Library,
    };
    let key = if proxy == AppendMethod::Insert { format!("alone {id}") } else { pick_key(rng) };
    let payload = generate_payload(id, json, largest, rng);
    Draft { proxy, id, given: rng.random_bool(0.5), key, json, payload }
}

/// One business transaction.
async fn run_transaction(client: &mut Client, writer: &str, plan: &Plan) -> Result<()> {
    let mut tx = client.transaction().await?;
    let mut at = 0;
    while at < plan.drafts.len() {
        match plan.undone {
            Some((first, last)) if first == at => {
                let savepoint = tx.savepoint("part").await?;
                append(&savepoint, writer, &plan.drafts[first..=last], false).await?;
                savepoint.rollback().await?;
                at = last + 1;
            }
            undone => {
                let before = undone.map(|(first, _)| first).filter(|first| *first > at);
                let until = before.unwrap_or(plan.drafts.len());
                append(&tx, writer, &plan.drafts[at..until], plan.at_once).await?;
                at = until;
            }
        }
    }
    tokio::time::sleep(plan.hold).await;
    if plan.rolls_back {
        tx.rollback().await.context("roll back")
    } else {
        tx.commit().await.context("commit")
    }
}

/// Appends the drafts in their order, each with its row of truth.
async fn append(tx: &Transaction<'_>, writer: &str, drafts: &[Draft], at_once: bool) -> Result<()> {
    if at_once && drafts.iter().all(|draft| draft.proxy == AppendMethod::Package) {
        return append_as_package(tx, writer, drafts).await;
    }
    let by_library = drafts.iter().all(|draft| draft.proxy == AppendMethod::Library);
    if at_once && by_library {
        let events =
            drafts.iter().map(|draft| build_event(draft, writer)).collect::<Result<Vec<_>>>()?;
        for id in Outbox::new().append(tx, &events).await? {
            insert_truth(tx, *id.as_uuid(), writer).await?;
        }
        return Ok(());
    }
    for draft in drafts {
        let id = match draft.proxy {
            AppendMethod::Library => {
                let ids = Outbox::new().append(tx, &[build_event(draft, writer)?]).await?;
                *ids.first().context("an append returns its id")?.as_uuid()
            }
            AppendMethod::Package => {
                append_as_package(tx, writer, std::slice::from_ref(draft)).await?;
                continue;
            }
            AppendMethod::Function => append_by_sql(tx, APPEND_BY_SQL, draft, writer).await?,
            AppendMethod::Insert => append_by_sql(tx, INSERT, draft, writer).await?,
        };
        insert_truth(tx, id, writer).await?;
    }
    Ok(())
}

/// Appends the drafts in one call, with their rows of truth. The shortcut for batches needs exactly
/// this layout of the JSON.
async fn append_as_package(tx: &Transaction<'_>, writer: &str, drafts: &[Draft]) -> Result<()> {
    let objects = drafts.iter().map(|Draft { id, given, key, json, payload, .. }| {
        let (event_type, content_type) = choose_types(*json);
        let id = if *given { format!("\"id\":\"{id}\",") } else { String::new() };
        format!(
            "{{{id}\"key\":\"{key}\",\"topic\":\"{TOPIC}\",\"type\":\"{event_type}\",\
             \"content_type\":\"{content_type}\",\"headers\":{{\"{WRITER_HEADER}\":\"{writer}\"}},\
             \"base64\":\"{}\"}}",
            STANDARD.encode(payload)
        )
    });
    let events = format!("[{}]", Vec::from_iter(objects).join(","));
    let rows = tx.query_typed(APPEND_MANY, &[(&events, Type::TEXT)]).await?;
    let ids: &str = rows.first().context("an append returns its ids")?.try_get(0)?;
    for id in ids.split(',') {
        insert_truth(tx, id.parse()?, writer).await?;
    }
    Ok(())
}

fn build_event(draft: &Draft, writer: &str) -> Result<NewEvent> {
    let (event_type, content_type) = choose_types(draft.json);
    let mut headers = Headers::new();
    headers.insert(WRITER_HEADER, writer)?;
    let key = Key::new(draft.key.as_str())?;
    let topic = Topic::new(TOPIC)?;
    let mut event = NewEvent::builder(key, topic, EventType::new(event_type)?)
        .headers(headers)
        .payload(ContentType::new(content_type)?, draft.payload.clone());
    if draft.given {
        event = event.id(EventId::from_uuid(draft.id));
    }
    Ok(event.build()?)
}

async fn append_by_sql(
    tx: &Transaction<'_>,
    sql: &str,
    draft: &Draft,
    writer: &str,
) -> Result<Uuid> {
    let (event_type, content_type) = choose_types(draft.json);
    let headers = format!("{{\"{WRITER_HEADER}\":\"{writer}\"}}");
    let params: [(&(dyn ToSql + Sync), Type); 7] = [
        (&draft.key, Type::TEXT),
        (&TOPIC, Type::TEXT),
        (&event_type, Type::TEXT),
        (&draft.payload, Type::BYTEA),
        (&content_type, Type::TEXT),
        (&headers, Type::TEXT),
        (&draft.id, Type::UUID),
    ];
    tx.query_typed(sql, &params).await?;
    Ok(draft.id)
}

async fn insert_truth(tx: &Transaction<'_>, id: Uuid, writer: &str) -> Result<()> {
    let written = tx.execute_typed(TRUTH, &[(&id, Type::UUID), (&writer, Type::TEXT)]).await?;
    anyhow::ensure!(written == 1, "event {id} is not in the outbox after its append");
    Ok(())
}

/// Writes a few events in a transaction that stays open, or prepared, for a while, and commits it.
///
/// # Errors
/// When it can't be committed for as long as anybody would try.
pub fn hold_open(url: &str, length: Duration, prepared: bool, mut rng: StdRng) -> Result<()> {
    create_runtime()?.block_on(async {
        let mut client = open(url).await?;
        let drafts: Vec<Draft> = (0..3).map(|_| generate_draft(LARGEST, &mut rng)).collect();
        let tx = client.transaction().await?;
        append(&tx, "holder", &drafts, false).await?;
        if !prepared {
            tokio::time::sleep(length).await;
            return tx.commit().await.context("commit");
        }
        let name = format!("fault-{}", Uuid::now_v7());
        tx.batch_execute(&format!("PREPARE TRANSACTION '{name}'")).await?;
        // The transaction is no more the session's: this ends nothing.
        tx.commit().await.context("leave the prepared transaction")?;
        tokio::time::sleep(length).await;
        commit_prepared(url, &name).await
    })
}

/// Asks again until it is committed, or was never prepared in the database that is there now.
async fn commit_prepared(url: &str, name: &str) -> Result<()> {
    let until = Instant::now() + INSIST;
    loop {
        let committed = async {
            let client = open(url).await?;
            let open = "SELECT FROM pg_prepared_xacts WHERE gid = $1";
            if client.query_typed(open, &[(&name, Type::TEXT)]).await?.is_empty() {
                return Ok(());
            }
            let commit = format!("COMMIT PREPARED '{name}'");
            client.batch_execute(&commit).await.context("commit what is prepared")
        };
        match tokio::time::timeout(GIVE_UP, committed).await {
            Ok(Ok(())) => return Ok(()),
            failed if Instant::now() > until => return failed?,
            _ => tokio::time::sleep(RECONNECT_AFTER).await,
        }
    }
}
