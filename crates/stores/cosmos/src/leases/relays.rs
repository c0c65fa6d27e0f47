//! Keeps the list of live relays.
//!
//! Invariant: a relay is off the list once the reading process has seen no write of its document
//! for the relay's time to live. A relay that has left returns only by joining again.

use std::time::Duration;

use postrider_core::{GroupName, HeldLease, News, RelayId, Result};
use serde_json::{Value, json};

use crate::CosmosStore;
use crate::clock::CLOCK_STEP;
use crate::control::{Versioned, Write, WriteOutcome, build_id, parse_versioned};
use crate::dead_letters::document::is_any_requeued;
use crate::history::{EntryNumber, NEWEST};
use crate::leases::document::{LEASE, Lease, RELAY, RelayDocument, to_ms};
use crate::leases::{TRIES, contention_error};
use crate::records::{RecordDocument, WANTED};

/// How long the database keeps a relay's document after its last write.
const RELAY_TTL_SECONDS: u64 = 3_600;

fn build_relay_id(group: &str, relay: &str) -> String {
    build_id(RELAY, &[group.as_bytes(), relay.as_bytes()])
}

/// A group's leases and relays at one moment.
#[derive(Default)]
pub(crate) struct GroupSnapshot {
    pub(crate) leases: Vec<Versioned<Lease>>,
    /// The relays that are alive.
    relays: Vec<Versioned<RelayDocument>>,
    /// See [`News::revision`]. It is 0 unless the `kinds` of `read_group` include `NEWEST` and
    /// `WANTED`.
    revision: u64,
}

impl GroupSnapshot {
    /// Returns the live relays, in order.
    pub(crate) fn list_relays(&self) -> Result<Vec<RelayId>> {
        let ids = self.relays.iter().map(|stored| RelayId::new(stored.body.relay.as_str()));
        let mut ids = ids.collect::<Result<Vec<_>>>()?;
        ids.sort_unstable();
        Ok(ids)
    }
}

impl CosmosStore {
    /// Returns a relay's document and its ETag. Reads it unless this process has written it last.
    async fn find_relay(&self, id: &str) -> Result<Option<(RelayDocument, String)>> {
        if let Some(known) = self.inner.relays.take(id) {
            return Ok(Some(known));
        }
        Ok(self.inner.control.read(id).await?.map(|found| (found.body, found.etag)))
    }

    /// Creates a relay's document, or replaces the given version.
    async fn put_relay(&self, id: &str, next: RelayDocument, etag: Option<String>) -> Result<bool> {
        let control = &self.inner.control;
        let write = control.plan_write(RELAY, id, &next, etag)?;
        let WriteOutcome::All(etags) = control.write(&[write]).await? else { return Ok(false) };
        let etag = etags.into_iter().next().unwrap_or_default();
        self.inner.observations.backdate(id, &etag, Duration::ZERO);
        self.inner.relays.store(id.to_owned(), next, etag);
        Ok(true)
    }

    /// Adds a relay to the group's list of live relays, or restarts its time to live.
    pub(crate) async fn register_relay(
        &self,
        group: &GroupName,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<()> {
        let id = build_relay_id(group.as_str(), relay.as_str());
        for _ in 0..TRIES {
            let (last, etag) = self.find_relay(&id).await?.unzip();
            let beat = last.map_or(0, |last| last.beat.wrapping_add(1));
            let group = group.as_str().to_owned();
            let relay = relay.as_str().to_owned();
            let next =
                RelayDocument { group, relay, ttl_ms: to_ms(ttl), beat, ttl: RELAY_TTL_SECONDS };
            if self.put_relay(&id, next, etag).await? {
                return Ok(());
            }
        }
        Err(contention_error("join the group"))
    }

    /// Restarts the time to live of a relay's document. Does nothing if the relay has no document,
    /// for example because it has left the group.
    async fn renew_relay(&self, group: &GroupName, relay: &RelayId, ttl: Duration) -> Result<()> {
        let id = build_relay_id(group.as_str(), relay.as_str());
        for _ in 0..TRIES {
            let Some((last, etag)) = self.find_relay(&id).await? else { return Ok(()) };
            let next =
                RelayDocument { beat: last.beat.wrapping_add(1), ttl_ms: to_ms(ttl), ..last };
            if self.put_relay(&id, next, Some(etag)).await? {
                return Ok(());
            }
        }
        Err(contention_error("renew the group membership"))
    }

    /// Deletes a relay's document, which takes it off the group's list of live relays.
    pub(crate) async fn deregister_relay(&self, group: &GroupName, relay: &RelayId) -> Result<()> {
        let id = build_relay_id(group.as_str(), relay.as_str());
        for _ in 0..TRIES {
            self.inner.relays.take(&id);
            let Some(found) = self.inner.control.read::<RelayDocument>(&id).await? else {
                return Ok(());
            };
            let delete = Write::Delete(id.clone(), found.etag);
            if let WriteOutcome::All(_) = self.inner.control.write(&[delete]).await? {
                self.inner.observations.forget(&id);
                return Ok(());
            }
        }
        Err(contention_error("leave the group"))
    }

    /// Reads a group's documents of the given `kinds`, such as leases and relays. A relay is left
    /// out once this process has seen its document unchanged for its whole time to live.
    pub(crate) async fn read_group(
        &self,
        group: &GroupName,
        kinds: &[&str],
    ) -> Result<GroupSnapshot> {
        let values = [
            ("@group", json!(group.as_str())),
            ("@kinds", json!(kinds)),
            ("@shared", json!([NEWEST, WANTED])),
        ];
        let clause = "ARRAY_CONTAINS(@kinds, c.kind) \
            AND (c.leaseGroup = @group OR ARRAY_CONTAINS(@shared, c.kind))";
        let mut found = GroupSnapshot::default();
        let text = format!("SELECT * FROM c WHERE {clause}");
        for stored in self.inner.control.query_all::<Value>(text, &values, usize::MAX).await? {
            if stored.body["kind"] == LEASE {
                found.leases.push(parse_versioned(stored.body)?);
                continue;
            }
            if stored.body["kind"] == NEWEST {
                found.revision += parse_versioned::<EntryNumber>(stored.body)?.body.number;
                continue;
            }
            if stored.body["kind"] == WANTED {
                found.revision += parse_versioned::<RecordDocument>(stored.body)?.body.version;
                continue;
            }
            let stored: Versioned<RelayDocument> = parse_versioned(stored.body)?;
            let id = build_relay_id(&stored.body.group, &stored.body.relay);
            let ttl = Duration::from_millis(stored.body.ttl_ms);
            if !self.compute_remaining(&id, &stored.etag, stored.written_at, ttl).await?.is_zero() {
                found.relays.push(stored);
            }
        }
        Ok(found)
    }

    /// Returns the live relays for a caller that reads only once. Such a caller has not watched the
    /// relays over time, so each relay's last write is also compared with the database's time.
    pub(crate) async fn list_recent_relays(&self, group: &GroupName) -> Result<Vec<RelayId>> {
        let mut found = self.read_group(group, &[RELAY]).await?;
        if found.relays.is_empty() {
            return Ok(Vec::new());
        }
        let now = self.estimate_now().await?;
        found.relays.retain(|stored| {
            now.since(stored.written_at) <= Duration::from_millis(stored.body.ttl_ms) + CLOCK_STEP
        });
        found.list_relays()
    }

    /// Renews the documents that list the leases' holders as live relays, and returns the group's
    /// state: its live relays, whether a dead letter is requeued, and the revision.
    pub(crate) async fn read_news(
        &self,
        group: &GroupName,
        leases: &[&HeldLease],
        ttl: Duration,
    ) -> Result<News> {
        let mut holders: Vec<&RelayId> = leases.iter().map(|lease| lease.holder()).collect();
        holders.sort_unstable();
        holders.dedup();
        for holder in holders {
            self.renew_relay(group, holder, ttl).await?;
        }
        let found = self.read_group(group, &[RELAY, NEWEST, WANTED]).await?;
        let requeued = is_any_requeued(&self.inner.control).await?;
        Ok(News { relays: found.list_relays()?, requeued, revision: Some(found.revision) })
    }
}
