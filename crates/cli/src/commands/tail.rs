//! `tail`: prints the feed's events as they are appended, without keeping a checkpoint.
//!
//! Invariant: the events of a partition are printed in feed order. The pages of different
//! partitions are merged by position, and memory holds one page for each partition.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use postrider_adapter::OpenSource;
use postrider_adapter::text::{escape, format_time};
use postrider_core::{
    BatchLimit, ConsumerName, Entry, Feed, Headers, PartitionId, Position, Record, StartFrom,
};
use postrider_host::error::SourceContext;
use postrider_host::open;
use postrider_host::partitions::list_open;
use serde_json::{Value as Json, json};

use super::prepare::{block_on, load_source_config};
use crate::args::{GlobalArgs, TailArgs};
use crate::output::{Output, TextStyle};

const PAGE: BatchLimit = BatchLimit { records: 256, bytes: 1024 * 1024 };
/// While there are no new events, the wait between reads doubles from the shortest to the longest.
const SHORTEST_WAIT: Duration = Duration::from_millis(20);
const LONGEST_WAIT: Duration = Duration::from_millis(500);

/// Follows the feed until the limit, the head (with `--no-follow`) or a signal.
///
/// # Errors
/// When the database fails or the start lies below the retention horizon.
pub(super) fn run(global: &GlobalArgs, args: &TailArgs, output: Output) -> Result<()> {
    let config = load_source_config(global)?;
    config.require_outbox("tail")?;
    block_on(async {
        let opened = open(&config).await?;
        let mut tail = Tail::begin(&opened, &args.from).await?;
        tokio::select! {
            done = tail.follow(args, output) => done,
            interrupted = tokio::signal::ctrl_c() => interrupted.context("listen for SIGINT"),
        }
    })
}

struct Tail<'a> {
    feed: &'a dyn Feed,
    partitions: Vec<Partition>,
    /// Whether all entries that were read from some partition have been printed. The merge must
    /// then wait for that partition's next page, which may begin at a lower position than the
    /// entries that the other partitions still hold.
    needs_fill: bool,
}

struct Partition {
    id: PartitionId,
    after: Position,
    page: VecDeque<Entry>,
}

impl<'a> Tail<'a> {
    async fn begin(opened: &'a OpenSource, from: &StartFrom) -> Result<Self> {
        let feed = &*opened.feed;
        let consumer = ConsumerName::new("postrider-tail")?;
        let ids = match from {
            // Start at the heads of the partitions that still take events. If they were reached as
            // successors of an ended partition, they would be read from their beginning.
            StartFrom::Now if opened.log.is_none() => list_open(opened).await,
            _ => feed.partitions(&consumer).await,
        };
        let mut partitions = Vec::new();
        for id in ids.source_context("list partitions")? {
            let what = match from {
                StartFrom::Now => "read the newest position",
                _ => "find the position for the given time",
            };
            let after = from.locate(feed, &id).await.source_context(what)?;
            partitions.push(Partition { id, after, page: VecDeque::new() });
        }
        Ok(Self { feed, partitions, needs_fill: false })
    }

    async fn follow(&mut self, args: &TailArgs, output: Output) -> Result<()> {
        let mut left = args.limit;
        let mut wait = SHORTEST_WAIT;
        loop {
            let has_more = self.fill().await?;
            while let Some((partition, entry)) = self.pop_next() {
                if !matches(args, &entry) {
                    continue;
                }
                print(self.feed, &partition, &entry, args.payload, output)?;
                left = left.map(|left| left - 1);
                if left == Some(0) {
                    return Ok(());
                }
            }
            if has_more {
                wait = SHORTEST_WAIT;
                continue;
            }
            if args.no_follow {
                return Ok(());
            }
            // Wait for a notification or the timeout. The next read makes up for a missed
            // notification.
            let _ = tokio::time::timeout(wait, self.feed.changed()).await;
            wait = (wait * 2).min(LONGEST_WAIT);
        }
    }

    /// Reads the next page of every partition whose page is empty. Returns whether more events may
    /// be available without waiting.
    async fn fill(&mut self) -> Result<bool> {
        self.needs_fill = false;
        let mut has_more = false;
        let mut ended = Vec::new();
        for (index, partition) in self.partitions.iter_mut().enumerate() {
            if !partition.page.is_empty() {
                has_more = true;
                continue;
            }
            let page = self.feed.read(&partition.id, &partition.after, PAGE).await;
            let page = page.source_context(format!("read partition {}", partition.id))?;
            has_more |= !self.feed.is_head(&page, &partition.after);
            partition.after = page.position;
            partition.page = page.entries.into();
            if partition.page.is_empty()
                && let Some(successors) = page.ended
            {
                ended.push((index, successors));
            }
        }
        for (index, successors) in ended.into_iter().rev() {
            self.partitions.remove(index);
            for successor in successors {
                if self.partitions.iter().all(|known| known.id != successor.partition) {
                    self.partitions.push(Partition {
                        id: successor.partition,
                        after: successor.from,
                        page: VecDeque::new(),
                    });
                    has_more = true;
                }
            }
        }
        Ok(has_more)
    }

    /// Takes the entry with the lowest position. Returns `None` once any partition's page has run
    /// out.
    fn pop_next(&mut self) -> Option<(PartitionId, Entry)> {
        if self.needs_fill {
            return None;
        }
        let waiting = self.partitions.iter_mut().filter(|partition| !partition.page.is_empty());
        let lowest = waiting
            .min_by(|a, b| a.page[0].position().as_bytes().cmp(b.page[0].position().as_bytes()))?;
        let entry = lowest.page.pop_front()?;
        self.needs_fill = lowest.page.is_empty();
        Some((lowest.id.clone(), entry))
    }
}

fn matches(args: &TailArgs, entry: &Entry) -> bool {
    let topic = entry.event().map(|event| event.topic());
    args.key.as_ref().is_none_or(|wanted| entry.key() == Some(wanted))
        && args.topic.as_ref().is_none_or(|wanted| topic == Some(wanted))
}

fn print(
    feed: &dyn Feed,
    partition: &PartitionId,
    entry: &Entry,
    payload: bool,
    output: Output,
) -> Result<()> {
    let record = match entry {
        Entry::Record(record) => record,
        Entry::Malformed(malformed) => {
            let reason = malformed.to_notice().to_string();
            let document = json!({
                "partition": partition.as_str(),
                "position": malformed.position.to_string(),
                "appendedAt": format_time(malformed.appended_at),
                "malformed": reason,
            });
            let at = format!("{}  {partition}", feed.describe(&malformed.position));
            let text = output.paint(TextStyle::Bad, format!("unreadable: {}", escape(&reason)));
            return Ok(output.print_result(&document, &format!("{}  {text}", escape(&at)))?);
        }
    };
    if output.json {
        return Ok(output.print_json_line(&record_json(partition, record, payload))?);
    }
    let partition = escape(partition.as_str());
    let event = &record.event;
    output.print_line(format!(
        "{}  {}  {partition}  {}  key={}  topic={}  id={}  {} bytes",
        format_time(record.appended_at),
        output.paint(TextStyle::Faint, escape(&feed.describe(&record.position))),
        output.paint(TextStyle::Strong, escape(event.event_type().as_str())),
        escape(event.key().as_str()),
        escape(event.topic().as_str()),
        event.id(),
        event.payload().len(),
    ))?;
    if payload {
        for (name, value) in event.headers().iter() {
            output.print_line(escape(&format!("    {name}: {value}")))?;
        }
        let shown = match std::str::from_utf8(event.payload()) {
            Ok(text) => escape(text).into_owned(),
            Err(_) => format!("base64 {}", BASE64.encode(event.payload())),
        };
        output.print_line(format!("    {shown}"))?;
    }
    Ok(())
}

fn record_json(partition: &PartitionId, record: &Record, payload: bool) -> Json {
    let event = &record.event;
    let mut document = json!({
        "position": record.position.to_string(),
        "partition": partition.as_str(),
        "appendedAt": format_time(record.appended_at),
        "id": event.id().to_string(),
        "key": event.key().as_str(),
        "topic": event.topic().as_str(),
        "type": event.event_type().as_str(),
        "contentType": event.content_type().as_str(),
        "payloadBytes": event.payload().len(),
    });
    if payload {
        document["headers"] = headers_to_json(event.headers());
        insert_payload(&mut document, event.payload());
    }
    document
}

/// Returns the headers as a JSON object.
pub(super) fn headers_to_json(headers: &Headers) -> Json {
    headers.iter().collect()
}

/// Adds the payload to the document: as `payload` if it is UTF-8, else as `payloadBase64`.
pub(super) fn insert_payload(document: &mut Json, payload: &[u8]) {
    match std::str::from_utf8(payload) {
        Ok(text) => document["payload"] = Json::from(text),
        Err(_) => document["payloadBase64"] = Json::from(BASE64.encode(payload)),
    }
}
