//! Finds events by scanning a time range of the feed, because the feed is indexed only by time.
//!
//! Invariant: memory holds one page and [`MAX_FOUND`] results. A search that stops early reports
//! it.

use std::time::Duration;

use anyhow::Result;
use postrider_adapter::text::format_time;
use postrider_core::{
    BatchLimit, Clock, ConsumerName, DeadLetterFilter, Entry, ErrorKind, EventId, Feed, Key,
    LaterEvent, PartitionId, Position, StartFrom, Timestamp, key_hash,
};
use postrider_host::config::SinkConfig;
use postrider_host::error::SourceContext;
use postrider_relay::SystemClock;
use tokio::time::{Instant, timeout};

use crate::call::Call;
use crate::grouping::scan;
use crate::params::subtract;
use crate::schema::views;

/// The most events that a search returns.
pub(crate) const MAX_FOUND: usize = 50;
const PAGE: BatchLimit = BatchLimit { records: 512, bytes: 1024 * 1024 };
/// How far back a search for the newest events looks, in turn, until it has found enough: 2 s, 20
/// s, 5 min, an hour, a day, and all time.
const WINDOWS_MS: [u64; 6] = [2_000, 20_000, 300_000, 3_600_000, 86_400_000, u64::MAX];
/// Without a filter, only this many partitions are read, because each partition costs queries.
const MAX_UNFILTERED_PARTITIONS: usize = 16;
/// How long a search may read the feed.
pub(crate) const BUDGET: Duration = Duration::from_secs(5);
/// How far an event's append time may differ from the timestamp in its id.
const ID_SLACK: Duration = Duration::from_secs(5);
/// An end time beyond every event, so that a search reaches the head whatever the database's clock
/// says.
pub(crate) const NO_END: Timestamp = Timestamp::from_millis(u64::MAX);

views! {
    /// An event without its payload. An unreadable event has no id, topic or type.
    struct EventHead {
        id: Option<String>,
        key: Option<String>,
        topic: Option<String>,
        r#type: Option<String>,
        partition: String,
        position: String,
        appended_at: String,
        payload_bytes: u64,
        /// Why the event can't be read.
        malformed: Option<String>,
    }
}

impl EventHead {
    pub(crate) fn new(partition: &PartitionId, entry: &Entry) -> Self {
        let event = entry.event();
        Self {
            id: event.map(|event| event.id().to_string()),
            key: entry.key().map(Key::to_string),
            topic: event.map(|event| event.topic().to_string()),
            r#type: event.map(|event| event.event_type().to_string()),
            partition: partition.to_string(),
            position: entry.position().to_string(),
            appended_at: format_time(entry.appended_at()),
            payload_bytes: entry.payload().len() as u64,
            malformed: match entry {
                Entry::Malformed(malformed) => Some(malformed.to_notice().into()),
                _ => None,
            },
        }
    }
}

/// An event that matches the search's filter.
pub(crate) struct Match {
    pub(crate) head: EventHead,
    pub(crate) partition: PartitionId,
    pub(crate) position: Position,
    /// For each sink, whether its filter passes the event.
    pub(crate) is_wanted: Vec<bool>,
    /// The whole entry, with its payload. It is kept only in a search by id.
    pub(crate) entry: Option<Entry>,
}

impl Match {
    fn new(sinks: &[SinkConfig], partition: &PartitionId, entry: Entry) -> Self {
        Self {
            head: EventHead::new(partition, &entry),
            partition: partition.clone(),
            position: entry.position().clone(),
            is_wanted: sinks.iter().map(|one| one.options.filter.is_entry_match(&entry)).collect(),
            entry: Some(entry),
        }
    }
}

/// The result of a search.
#[derive(Default)]
pub(crate) struct SearchResult {
    /// The matching events, oldest first.
    pub(crate) matches: Vec<Match>,
    /// The start of the searched range, or `None` if the search began at the oldest event.
    pub(crate) since: Option<Timestamp>,
    /// Whether the search ran out of time.
    pub(crate) is_cut: bool,
    /// The number of partitions that were not read because the search has no filter.
    pub(crate) unread_partitions: u64,
}

/// The criteria of a search. An event must match every field that is set.
#[derive(Default, PartialEq)]
pub(crate) struct Filter<'a> {
    pub(crate) id: Option<EventId>,
    pub(crate) key: Option<Key>,
    pub(crate) topic: Option<&'a str>,
    pub(crate) event_type: Option<&'a str>,
    pub(crate) partition: Option<&'a str>,
    /// A text that is the event's key, its type or its id, and the id that the text stands for.
    pub(crate) any: Option<(&'a str, Option<EventId>)>,
}

impl Filter<'_> {
    fn is_match(&self, entry: &Entry) -> bool {
        let event = entry.event();
        let has_text = |(text, id): (&str, Option<EventId>)| {
            entry.key().is_some_and(|key| key.as_str() == text)
                || event.is_some_and(|e| e.event_type().as_str() == text || Some(e.id()) == id)
        };
        self.id.is_none_or(|id| event.is_some_and(|event| event.id() == id))
            && self.any.is_none_or(has_text)
            && self.key.as_ref().is_none_or(|key| entry.key() == Some(key))
            && self.topic.is_none_or(|topic| event.is_some_and(|e| e.topic().as_str() == topic))
            && self.event_type.is_none_or(|t| event.is_some_and(|e| e.event_type().as_str() == t))
    }

    /// Returns whether the key's events can be in this partition.
    fn can_hold_key(&self, partition: &PartitionId) -> bool {
        let numbers = self.key.as_ref().zip(partition.to_numbers());
        numbers.is_none_or(|(key, (index, count))| key_hash(key) % count == index)
    }
}

/// Returns whether `name` is the partition's name, or its number: `3` for `3/8`.
pub(crate) fn is_named(partition: &str, name: &str) -> bool {
    partition == name || partition.split_once('/').is_some_and(|(number, _)| number == name)
}

/// A search of the feed, with its filter and its deadline.
pub(crate) struct Search<'a> {
    feed: &'a dyn Feed,
    sinks: &'a [SinkConfig],
    filter: Filter<'a>,
    partitions: Vec<PartitionId>,
    unread_partitions: u64,
    deadline: Instant,
}

impl<'a> Search<'a> {
    pub(crate) async fn new(call: &'a Call, filter: Filter<'a>, budget: Duration) -> Result<Self> {
        let feed = &*call.require_running()?.opened.feed;
        let sinks = &call.config.sinks;
        let listed = feed.partitions(&ConsumerName::new("postrider-console")?).await;
        let mut partitions = listed.source_context("list partitions")?;
        if let Some(name) = filter.partition {
            partitions.retain(|partition| is_named(partition.as_str(), name));
            // Successor partitions are not in the list, so try the name as it was given. The store
            // refuses an unknown name.
            if partitions.is_empty() {
                partitions.extend(PartitionId::new(name));
            }
        }
        partitions.retain(|partition| filter.can_hold_key(partition));
        let all = partitions.len();
        if filter == Filter::default() {
            partitions.truncate(MAX_UNFILTERED_PARTITIONS);
        }
        let unread_partitions = (all - partitions.len()) as u64;
        let deadline = Instant::now() + budget;
        Ok(Self { feed, sinks, filter, partitions, unread_partitions, deadline })
    }

    /// Finds the newest events that were appended up to `to`. It searches from ever earlier times
    /// before `near`, at most `max_age_ms` before it, until it has `MAX_FOUND` events or the wanted
    /// id.
    pub(crate) async fn find_newest(
        &self,
        near: Timestamp,
        to: Timestamp,
        max_age_ms: u64,
    ) -> Result<SearchResult> {
        let mut found: Option<SearchResult> = None;
        for window in WINDOWS_MS.into_iter().filter(|window| *window <= max_age_ms) {
            let wider =
                self.scan(&StartFrom::Time(subtract(near, window)), to, ResultEnd::Newest).await?;
            // A range is read from its oldest event, so a search that ran out of time lacks the
            // newest events. Return the result for the previous, shorter range.
            if wider.is_cut
                && !self.is_found(&wider)
                && let Some(before) = found
            {
                return Ok(SearchResult { is_cut: true, ..before });
            }
            let is_full = wider.matches.len() >= MAX_FOUND;
            if wider.is_cut || wider.since.is_none() || self.is_found(&wider) || is_full {
                return Ok(wider);
            }
            found = Some(wider);
        }
        Ok(found.unwrap_or_default())
    }

    /// Finds the wanted id among the events that were appended at about `at`, or else at about the
    /// time in the id. If neither time is known, it finds nothing.
    async fn find_near(&self, at: Option<Timestamp>) -> Result<SearchResult> {
        let of_id = self.filter.id.and_then(|id| id.as_uuid().get_timestamp());
        let of_id = of_id.map(|time| time.to_unix().0.saturating_mul(1_000));
        let Some(near) = at.or(of_id.map(Timestamp::from_millis)) else {
            return Ok(SearchResult::default());
        };
        let from = StartFrom::Time(subtract(near, ID_SLACK.as_secs() * 1_000));
        self.scan(&from, near.plus(ID_SLACK), ResultEnd::Oldest).await
    }

    fn is_found(&self, found: &SearchResult) -> bool {
        self.filter.id.is_some() && !found.matches.is_empty()
    }

    pub(crate) async fn scan(
        &self,
        from: &StartFrom,
        to: Timestamp,
        keep: ResultEnd,
    ) -> Result<SearchResult> {
        let mut found =
            SearchResult { unread_partitions: self.unread_partitions, ..SearchResult::default() };
        let mut queue = self.partitions.clone();
        let mut next = 0;
        while let Some(partition) = queue.get(next).cloned() {
            next += 1;
            let after = self.find_start(&partition, from, &mut found).await?;
            let mut successors = self.read(&partition, after, to, keep, &mut found).await?;
            successors.retain(|one| self.filter.can_hold_key(one) && !queue.contains(one));
            if self.filter.partition.is_none() {
                queue.extend(successors);
            }
            if found.is_cut || self.is_found(&found) {
                break;
            }
        }
        Ok(found)
    }

    async fn find_start(
        &self,
        partition: &PartitionId,
        from: &StartFrom,
        found: &mut SearchResult,
    ) -> Result<Position> {
        let start = match from {
            StartFrom::Time(time) if time.as_millis() > 0 => {
                match self.feed.position_at(partition, *time).await {
                    // The time lies below the retention horizon.
                    Err(error) if error.kind() == ErrorKind::Permanent => Ok(Position::START),
                    start => start.inspect(|_| found.since = Some(*time)),
                }
            }
            StartFrom::Time(_) => Ok(Position::START),
            _ => from.locate(self.feed, partition).await,
        };
        start.source_context("find the start of the search")
    }

    /// Reads one partition, and returns its successors if it ends within the range.
    async fn read(
        &self,
        partition: &PartitionId,
        mut after: Position,
        to: Timestamp,
        keep: ResultEnd,
        found: &mut SearchResult,
    ) -> Result<Vec<PartitionId>> {
        let mut taken = 0;
        loop {
            if Instant::now() >= self.deadline {
                found.is_cut = true;
                return Ok(Vec::new());
            }
            let page = self.feed.read(partition, &after, PAGE).await;
            let mut page = page.source_context("read the feed")?;
            if let Some(successors) = page.ended.take()
                && page.entries.is_empty()
            {
                return Ok(successors.into_iter().map(|one| one.partition).collect());
            }
            let is_last = self.feed.is_head(&page, &after)
                || page.entries.last().is_some_and(|entry| entry.appended_at() > to);
            page.entries.retain(|entry| entry.appended_at() <= to && self.filter.is_match(entry));
            keep.trim(&mut page.entries);
            taken += page.entries.len();
            for entry in page.entries {
                let one = Match::new(self.sinks, partition, entry);
                found.matches.push(Match { entry: self.filter.id.and(one.entry), ..one });
            }
            // The sort is stable, so events of the same millisecond keep the feed's order.
            found.matches.sort_by(|a, b| a.head.appended_at.cmp(&b.head.appended_at));
            keep.trim(&mut found.matches);
            if is_last || self.is_found(found) || (keep == ResultEnd::Oldest && taken >= MAX_FOUND)
            {
                return Ok(Vec::new());
            }
            after = page.position;
        }
    }
}

/// Finds the event with this id, or else the newest events whose key or type is `text`. `at`, the
/// time of the append, shortens the search. The feed and the dead letters each get the `budget`.
pub(crate) async fn find_events(
    call: &Call,
    id: Option<EventId>,
    text: Option<&str>,
    at: Option<Timestamp>,
    budget: Duration,
) -> Result<SearchResult> {
    let mut found = SearchResult::default();
    if call.config.source.adapter.has_outbox() {
        let filter = Filter { id, any: text.map(|text| (text, id)), ..Filter::default() };
        let mut search = Search::new(call, filter, budget).await?;
        found = search.find_near(at).await?;
        if found.matches.is_empty() {
            // A text that was not found at its own time may still be an id, or else a key.
            search.filter.id = id.filter(|_| text.is_none());
            found = search.find_newest(SystemClock.now(), NO_END, u64::MAX).await?;
        }
    }
    if id.is_none() || !found.matches.is_empty() {
        return Ok(found);
    }
    // A dead letter keeps its event even if the source has pruned it, or has never stored it.
    let mut filter = DeadLetterFilter::default();
    let mut ids = Vec::new();
    let reading = scan(call, &filter, |head| ids.extend((head.event_id == id).then_some(head.id)));
    found.is_cut |= !timeout(budget, reading).await.unwrap_or(Ok(false))?;
    let Some(number) = ids.pop() else { return Ok(found) };
    filter.ids.push(number);
    let letters = call.store()?.dead_letters.list(&filter, None, 1).await;
    for letter in letters.source_context("read a dead letter")? {
        found.matches.push(Match::new(&call.config.sinks, &letter.partition, letter.entry));
    }
    Ok(SearchResult { is_cut: false, ..found })
}

/// Finds an event for later. Ask before searching the feed, which the event may enter meanwhile.
/// An error is ignored, because an older database role may lack the right to read these events.
pub(crate) async fn find_later(call: &Call, id: EventId) -> Option<LaterEvent> {
    let later = call.started.as_ref().ok()?.opened.source.later_events()?;
    later.find_later(id).await.ok().flatten()
}

/// Like [`find_later`], but returns the ids and due times of a key's events.
pub(crate) async fn list_later(call: &Call, key: &Key) -> Option<Vec<(EventId, Timestamp)>> {
    call.started.as_ref().ok()?.opened.source.later_events()?.list_later(key).await.ok()
}

/// Which events are kept if a search finds more than [`MAX_FOUND`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResultEnd {
    Oldest,
    Newest,
}

impl ResultEnd {
    fn trim<T>(self, items: &mut Vec<T>) {
        match self {
            Self::Oldest => items.truncate(MAX_FOUND),
            Self::Newest => drop(items.drain(..items.len().saturating_sub(MAX_FOUND))),
        }
    }
}
