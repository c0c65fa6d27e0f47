//! Implements `DeadLetters` on documents in the lease container. Each dead letter holds a copy of
//! its event, because retention deletes the original.
//!
//! Invariant: the dead letters of one key are sent again in the order of their numbers, which is
//! the order of parking.

pub(crate) mod document;
mod parts;

use std::collections::HashSet;

use async_trait::async_trait;
use postrider_core::store::{CountedBy, StateChange, count_fitting};
use postrider_core::{
    AttemptLog, BatchLimit, ConsumerName, DeadLetter, DeadLetterFilter, DeadLetterHead,
    DeadLetterId, DeadLetterState, DeadLetters, HeldLease, Key, NewDeadLetter, PartitionId,
    Position, Result, Successor,
};
use serde_json::{Value, json};

use crate::CosmosStore;
use crate::checkpoints::document::{CheckpointUpdate, encode};
use crate::control::{MAX_BATCH_BYTES, Versioned, Write, WriteOutcome};
use crate::dead_letters::document::{
    DeadLetterDocument, DeadLetterHeader, HEADER, LETTER, MAX_PART_BYTES, SUMMARY, build_letter_id,
    decode_head, encode_content, park, plan_update,
};
use crate::dead_letters::parts::{load_whole, plan_removal};
use crate::feed::position::FeedPosition;
use crate::leases::{TRIES, contention_error};

/// The most dead letters that one query lists without their content, and the most event keys that
/// one query asks about.
const PAGE: usize = 100;
/// The most dead letters that one query loads with their content.
const MAX_LOADED: usize = 16;
/// The most dead letters that one batch writes. With the lease, the checkpoint and the counter that
/// numbers dead letters, the batch stays within the service's 100 operations.
const MAX_BATCH_LETTERS: usize = 90;
/// The most dead letters that one batch removes. A large dead letter has up to three extra
/// documents for its content, and a batch has at most 100 operations.
const MAX_RESOLVED: usize = 22;

/// The query clause that selects one consumer and partition.
const OF_PARTITION: &str = "AND c.consumer = @consumer AND c.partition = @partition";
const BLOCKING: &str = "AND c.state IN ('parked', 'waiting', 'requeued')";

fn build_parameters<'a>(consumer: &ConsumerName, partition: &PartitionId) -> Vec<(&'a str, Value)> {
    vec![("@consumer", json!(consumer.as_str())), ("@partition", json!(partition.as_str()))]
}

/// Returns the clause for the matching dead letters with numbers above `after`, and its values.
fn build_clause(filter: &DeadLetterFilter, after: u64) -> (String, Vec<(&'static str, Value)>) {
    let mut clause = String::from("AND c.number > @after");
    let mut values = vec![("@after", json!(after))];
    if !filter.ids.is_empty() {
        let numbers: Vec<u64> = filter.ids.iter().map(|id| id.get()).collect();
        clause.push_str(" AND ARRAY_CONTAINS(@numbers, c.number)");
        values.push(("@numbers", json!(numbers)));
    }
    let mut also = |text: &str, name: &'static str, value: Option<&str>| {
        if let Some(value) = value {
            clause.push_str(text);
            values.push((name, json!(value)));
        }
    };
    let consumer = filter.consumer.as_ref().map(ConsumerName::as_str);
    also(" AND c.consumer = @consumer", "@consumer", consumer);
    also(" AND c.key = @key", "@key", filter.key.as_ref().map(Key::as_str));
    also(" AND c.state = @state", "@state", filter.state.map(DeadLetterState::as_str));
    (clause, values)
}

/// What an operator does to dead letters.
#[derive(Clone, Copy)]
enum DeadLetterEdit {
    /// Changes the state of the dead letters that are in one of the states in `from`.
    Move(StateChange),
    /// Deletes the dead letters and counts them as dropped.
    Discard,
    /// Deletes the dead letters without counting them, because their consumer is being removed.
    Forget,
}

impl CosmosStore {
    /// Finds dead letters without loading their content.
    async fn find_headers(
        &self,
        clause: &str,
        values: &[(&str, Value)],
        limit: usize,
    ) -> Result<Vec<Versioned<DeadLetterHeader>>> {
        self.inner.control.query(LETTER, HEADER, clause, values, limit).await
    }

    /// Counts a consumer's dead letters in a partition.
    pub(crate) async fn count_dead_letters(&self, consumer: &str, partition: &str) -> Result<u64> {
        let values = [("@consumer", json!(consumer)), ("@partition", json!(partition))];
        self.inner.control.count(LETTER, OF_PARTITION, &values).await
    }

    async fn find_matching(
        &self,
        filter: &DeadLetterFilter,
        after: u64,
        limit: usize,
    ) -> Result<Vec<Versioned<DeadLetterDocument>>> {
        let (clause, values) = build_clause(filter, after);
        let clause = clause + " ORDER BY c.number";
        self.inner.control.query(LETTER, "*", &clause, &values, limit).await
    }

    /// Applies an edit to every dead letter that matches, and counts the changed ones.
    async fn edit_all(&self, filter: &DeadLetterFilter, edit: DeadLetterEdit) -> Result<u64> {
        let mut count = 0;
        let mut after = 0;
        loop {
            let page = self.find_matching(filter, after, MAX_LOADED).await?;
            let Some(last) = page.last() else { return Ok(count) };
            after = last.body.number;
            for found in page {
                count += u64::from(self.edit_one(filter, found, edit).await?);
            }
        }
    }

    /// Edits a dead letter, and returns whether the edit applied. If somebody else changes the dead
    /// letter meanwhile, it is read again, and edited only if it still matches the filter.
    async fn edit_one(
        &self,
        filter: &DeadLetterFilter,
        mut found: Versioned<DeadLetterDocument>,
        edit: DeadLetterEdit,
    ) -> Result<bool> {
        let control = &self.inner.control;
        for _ in 0..TRIES {
            let Some(writes) = self.plan_edit(&found, edit).await? else { return Ok(false) };
            if let WriteOutcome::All(_) = control.write(&writes).await? {
                return Ok(true);
            }
            let number = found.body.number;
            match self.find_matching(filter, number.saturating_sub(1), 1).await?.pop() {
                Some(current) if current.body.number == number => found = current,
                _ => return Ok(false),
            }
        }
        Err(contention_error(&format!("change dead letter {}", found.body.number)))
    }

    /// Returns the writes that edit one dead letter, or `None` if the edit does not apply to it.
    async fn plan_edit(
        &self,
        found: &Versioned<DeadLetterDocument>,
        edit: DeadLetterEdit,
    ) -> Result<Option<Vec<Write>>> {
        let control = &self.inner.control;
        let letter = &found.body;
        if let DeadLetterEdit::Move(change @ StateChange { from, to }) = edit {
            let is_spared = change.spares_malformed() && letter.malformed.is_some();
            if is_spared || !from.iter().any(|state| state.as_str() == letter.state) {
                return Ok(None);
            }
            let next = DeadLetterDocument { state: to.as_str().to_owned(), ..letter.clone() };
            return Ok(Some(vec![plan_update(control, found, next)?]));
        }
        let mut writes = plan_removal(control, &letter.id, letter.parts).await?;
        writes.push(Write::Delete(letter.id.clone(), found.etag.clone()));
        if let DeadLetterEdit::Discard = edit {
            let mut change =
                CheckpointUpdate::read(control, &letter.consumer, &letter.partition).await?;
            change.checkpoint.dropped += 1;
            writes.push(change.write(control)?);
        }
        Ok(Some(writes))
    }

    /// Deletes all dead letters of a consumer that is removed.
    pub(crate) async fn discard_dead_letters(&self, consumer: &ConsumerName) -> Result<u64> {
        let all = DeadLetterFilter { consumer: Some(consumer.clone()), ..Default::default() };
        self.edit_all(&all, DeadLetterEdit::Forget).await
    }

    /// Moves a finished partition's dead letters to the successor that now has their key. Nobody
    /// leases the finished partition, and the key's later events in the successor must still wait
    /// behind them. A dead letter without a readable key goes to the first successor.
    pub(crate) async fn move_dead_letters_to_successors(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        successors: &[Successor],
    ) -> Result<()> {
        let Some(first) = successors.first() else { return Ok(()) };
        let control = &self.inner.control;
        let values = build_parameters(consumer, lease.partition());
        loop {
            let clause = format!("{OF_PARTITION} ORDER BY c.number");
            let heads = self.find_headers(&clause, &values, MAX_BATCH_LETTERS).await?;
            if heads.is_empty() {
                return Ok(());
            }
            for chunk in heads.chunks(MAX_LOADED) {
                let mut moves = Vec::new();
                for stored in self.load_dead_letters(chunk).await? {
                    let successor = match stored.body.key.as_deref() {
                        None => None,
                        Some(key) => self.find_successor_for_key(key, successors).await?,
                    };
                    let partition = successor.unwrap_or(&first.partition).as_str().to_owned();
                    let next = DeadLetterDocument { partition, ..stored.body.clone() };
                    moves.push(plan_update(control, &stored, next)?);
                }
                while !moves.is_empty() {
                    let count = count_fitting(&moves, MAX_BATCH_BYTES, Write::count_bytes);
                    let batch = moves.drain(..count).collect();
                    // If a dead letter has changed meanwhile, nothing is written. The next pass of
                    // the outer loop reads it again.
                    self.begin_fenced_write(lease).write(batch).await?;
                }
            }
        }
    }

    /// Loads the whole documents of these dead letters, but not the extra documents that hold large
    /// content. Dead letters that were deleted meanwhile are left out.
    async fn load_dead_letters(
        &self,
        heads: &[Versioned<DeadLetterHeader>],
    ) -> Result<Vec<Versioned<DeadLetterDocument>>> {
        let numbers: Vec<u64> = heads.iter().map(|head| head.body.number).collect();
        let values = [("@numbers", json!(numbers))];
        let clause = "AND ARRAY_CONTAINS(@numbers, c.number) ORDER BY c.number";
        self.inner.control.query(LETTER, "*", clause, &values, usize::MAX).await
    }
}

/// Counts how many of the first dead letters fit into one batch.
fn count_parkable(consumer: &ConsumerName, letters: &[NewDeadLetter]) -> usize {
    let mut bytes = 0usize;
    let fits = letters.iter().take(MAX_BATCH_LETTERS).take_while(|letter| {
        let prepared = DeadLetterDocument::prepare(consumer.as_str(), "", letter);
        bytes = bytes.saturating_add(prepared.estimate_bytes());
        bytes <= MAX_BATCH_BYTES
    });
    fits.count().max(1)
}

#[async_trait]
impl DeadLetters for CosmosStore {
    async fn park(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        letters: &[NewDeadLetter],
    ) -> Result<u64> {
        let mut added = 0;
        let mut rest = letters;
        while !rest.is_empty() {
            let (now, later) = rest.split_at(count_parkable(consumer, rest));
            for new in now {
                let content = encode_content(&new.entry);
                if content.len() > MAX_PART_BYTES {
                    let id = build_letter_id(consumer.as_str(), &new.entry);
                    let mut writer = self.begin_fenced_write(lease);
                    parts::write(&self.inner.control, &mut writer, &id, &content).await?;
                }
            }
            let mut writer = self.begin_fenced_write(lease);
            added += loop {
                let (writes, new) = park(&self.inner.control, lease, consumer, now).await?;
                if writer.write(writes).await? {
                    break new;
                }
            };
            rest = later;
        }
        Ok(added)
    }

    async fn blocked_keys(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        keys: &[Key],
    ) -> Result<Vec<Key>> {
        if self.count_blocking(consumer, partition).await? == 0 {
            return Ok(Vec::new());
        }
        let mut blocked = HashSet::new();
        for chunk in keys.chunks(PAGE) {
            let texts: Vec<&str> = chunk.iter().map(Key::as_str).collect();
            let mut values = build_parameters(consumer, partition);
            values.push(("@keys", json!(texts)));
            let clause = format!("{OF_PARTITION} {BLOCKING} AND ARRAY_CONTAINS(@keys, c.key)");
            let control = &self.inner.control;
            let found =
                control.query_distinct_texts(LETTER, "c.key", &clause, &values, chunk.len());
            blocked.extend(found.await?);
        }
        Ok(keys.iter().filter(|key| blocked.contains(key.as_str())).cloned().collect())
    }

    async fn count_blocking(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<u64> {
        let clause = format!("{OF_PARTITION} {BLOCKING}");
        self.inner.control.count(LETTER, &clause, &build_parameters(consumer, partition)).await
    }

    async fn released(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        after: Option<DeadLetterId>,
        limit: BatchLimit,
    ) -> Result<Vec<DeadLetter>> {
        let control = &self.inner.control;
        let checkpoint =
            CheckpointUpdate::read(control, consumer.as_str(), partition.as_str()).await?;
        let Some(position) = checkpoint.checkpoint.decode_position()? else {
            return Ok(Vec::new());
        };
        let checkpoint_ordinal = FeedPosition::read(&position)?.ordinal();
        let mut selected = Vec::new();
        let mut bytes = 0usize;
        let mut last_number = 0u64;
        let mut blocked_keys: HashSet<String> = HashSet::new();
        'scan: loop {
            let mut values = build_parameters(consumer, partition);
            values.push(("@after", json!(last_number)));
            let clause =
                format!("{OF_PARTITION} {BLOCKING} AND c.number > @after ORDER BY c.number");
            let found = self.find_headers(&clause, &values, PAGE).await?;
            let Some(last) = found.last() else { break };
            last_number = last.body.number;
            for stored in found {
                let body = &stored.body;
                if body.state == DeadLetterState::Parked.as_str()
                    || body.number <= after.map_or(0, DeadLetterId::get)
                {
                    blocked_keys.extend(body.key.clone());
                    continue;
                }
                let waits = body.key.as_ref().is_some_and(|key| blocked_keys.contains(key));
                if body.malformed.is_some() || waits || body.read_ordinal()? > checkpoint_ordinal {
                    continue;
                }
                bytes = bytes.saturating_add(body.bytes);
                if selected.len() >= limit.records || (!selected.is_empty() && bytes > limit.bytes)
                {
                    break 'scan;
                }
                selected.push(stored);
            }
        }
        let mut page = Vec::new();
        for chunk in selected.chunks(MAX_LOADED) {
            for found in self.load_dead_letters(chunk).await? {
                // An operator may have changed the dead letter's state since its header was read.
                if chunk.iter().any(|head| head.body.state == found.body.state) {
                    page.push(load_whole(control, found).await?);
                }
            }
        }
        Ok(page)
    }

    async fn resolve(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        ids: &[DeadLetterId],
        counted_by: CountedBy,
    ) -> Result<()> {
        let is_counted = counted_by == CountedBy::Removal;
        let control = &self.inner.control;
        let partition = lease.partition();
        for chunk in ids.chunks(MAX_RESOLVED) {
            let numbers: Vec<u64> = chunk.iter().map(|id| id.get()).collect();
            let mut writer = self.begin_fenced_write(lease);
            loop {
                let mut values = build_parameters(consumer, partition);
                values.push(("@numbers", json!(numbers)));
                let clause = format!("{OF_PARTITION} AND ARRAY_CONTAINS(@numbers, c.number)");
                let found = self.find_headers(&clause, &values, usize::MAX).await?;
                let name = consumer.as_str();
                let mut change = CheckpointUpdate::read(control, name, partition.as_str()).await?;
                change.checkpoint.published += if is_counted { found.len() as u64 } else { 0 };
                let mut writes = Vec::new();
                for stored in &found {
                    writes.extend(plan_removal(control, &stored.body.id, stored.body.parts).await?);
                    writes.push(Write::Delete(stored.body.id.clone(), stored.etag.clone()));
                }
                if !found.is_empty() {
                    writes.push(change.write(control)?);
                }
                if writer.write(writes).await? {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn refuse(
        &self,
        lease: &HeldLease,
        id: DeadLetterId,
        state: DeadLetterState,
        reason: &str,
        attempts: u32,
        log: &AttemptLog,
    ) -> Result<()> {
        state.check_refused()?;
        let control = &self.inner.control;
        let mut writer = self.begin_fenced_write(lease);
        loop {
            let values =
                [("@number", json!(id.get())), ("@partition", json!(lease.partition().as_str()))];
            let clause = "AND c.number = @number AND c.partition = @partition";
            let found =
                control.query::<DeadLetterDocument>(LETTER, "*", clause, &values, 1).await?;
            let mut writes = Vec::new();
            for stored in &found {
                let mut next = stored.body.clone();
                // If an operator has skipped the dead letter meanwhile, it stays skipped.
                if next.state != DeadLetterState::Skipped.as_str() {
                    state.as_str().clone_into(&mut next.state);
                }
                reason.clone_into(&mut next.reason);
                next.attempts = next.attempts.saturating_add(attempts);
                next.attempt_log = log.encode().or(next.attempt_log);
                writes.push(plan_update(control, stored, next)?);
            }
            if writer.write(writes).await? {
                return Ok(());
            }
        }
    }

    async fn list(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetter>> {
        let after = after.map_or(0, DeadLetterId::get);
        let mut all = Vec::new();
        for found in self.find_matching(filter, after, limit).await? {
            all.push(load_whole(&self.inner.control, found).await?);
        }
        Ok(all)
    }

    async fn list_heads(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterHead>> {
        let control = &self.inner.control;
        let (mut clause, values) = build_clause(filter, after.map_or(0, DeadLetterId::get));
        clause.push_str(" ORDER BY c.number");
        let page: Vec<Versioned<DeadLetterDocument>> =
            control.query(LETTER, SUMMARY, &clause, &values, limit).await?;
        let mut heads = Vec::new();
        for found in page {
            let id = found.body.id.clone();
            if let Some(head) = decode_head(found)? {
                heads.push(head);
            } else if let Some(whole) = control.read(&id).await? {
                heads.push(DeadLetterHead::from(&load_whole(control, whole).await?));
            }
        }
        Ok(heads)
    }

    async fn count(&self, filter: &DeadLetterFilter) -> Result<u64> {
        let (clause, values) = build_clause(filter, 0);
        self.inner.control.count(LETTER, &clause, &values).await
    }

    async fn attempt_log(&self, id: DeadLetterId) -> Result<AttemptLog> {
        let only = DeadLetterFilter { ids: vec![id], ..DeadLetterFilter::default() };
        let found = self.find_matching(&only, 0, 1).await?.pop();
        Ok(AttemptLog::decode(found.and_then(|found| found.body.attempt_log).as_deref()))
    }

    async fn requeue(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.edit_all(filter, DeadLetterEdit::Move(StateChange::REQUEUE)).await
    }

    async fn skip(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.edit_all(filter, DeadLetterEdit::Move(StateChange::SKIP)).await
    }

    async fn discard(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.edit_all(filter, DeadLetterEdit::Discard).await
    }

    async fn at(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        position: &Position,
    ) -> Result<Option<DeadLetter>> {
        let mut values = build_parameters(consumer, partition);
        values.push(("@position", json!(encode(position))));
        let clause = format!("{OF_PARTITION} AND c.position = @position");
        let control = &self.inner.control;
        let found = control.query(LETTER, "*", &clause, &values, 1).await?.pop();
        let Some(found) = found else { return Ok(None) };
        load_whole(control, found).await.map(Some)
    }
}
