//! One consumer's checkpoint as a mirror stores it, in JSON.
//!
//! Invariant: a `MirrorEntry` reads back exactly as it was written, or gives an error. The field
//! names are stored, so they keep the names of the tables: `base` is the baseline, `after` the
//! complete transactions, `recoveries` the partial catch-ups, and `floor` the `restored_seq`.

use std::time::Duration;

use md5::{Digest, Md5};
use postrider_core::{Error, Result};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::{Snapshot, WalPosition};
use serde::{Deserialize, Serialize};
use uuid::{Builder, Uuid};

use crate::delivery::{Baseline, DeliveryState, PartialCatchUp, PartialTransaction};
use crate::history::{Branch, History};
use crate::xids::Xids;

/// A mirror's copy of one consumer's checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MirrorEntry {
    /// The outbox's `identity` in the table `feed`. A recreated outbox has another identity.
    pub(crate) identity: String,
    /// The seal that was written to the source's database before this checkpoint was written to the
    /// mirror.
    pub(crate) seal: Uuid,
    /// When the seal was written, in milliseconds since 1970 by the source database's clock.
    pub(crate) written_ms: u64,
    pub(crate) system: u64,
    pub(crate) timeline: u32,
    /// The ancestors of `timeline`, and where each ended.
    history: Vec<StoredBranch>,
    lsn: String,
    ordinal: u32,
    /// The end of the log when the seal was written. It belongs to the stored format, and to the
    /// input of the checksum.
    parked_by: String,
    base: Option<StoredBase>,
    after: Vec<StoredBlock>,
    partial: Option<StoredPartial>,
    recoveries: Vec<StoredRecovery>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredBranch {
    timeline: u32,
    end: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredBase {
    snapshot: String,
    lsn: String,
    seq: i64,
    floor: i64,
    system: u64,
    timeline: u32,
    publication: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredBlock {
    block: u64,
    /// One encoded block of the delivered transaction ids (`xids.rs`), in hexadecimal.
    xids: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredPartial {
    xid: u64,
    seq: i64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredRecovery {
    snapshot: String,
    floor: i64,
    seq: i64,
}

/// What the source's database answers when it stores a seal.
pub(crate) struct Seal {
    pub(crate) identity: String,
    pub(crate) written_ms: u64,
    pub(crate) insert_lsn: Lsn,
}

/// The first bytes of a seal, which identify its mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MirrorTag([u8; 4]);

impl MirrorTag {
    pub(super) fn from_name(mirror: &str) -> Self {
        Self(hash(mirror.as_bytes()))
    }

    /// Returns the tag in hexadecimal, as it appears at the start of a seal's text.
    pub(super) fn to_hex(self) -> String {
        encode_hex(&self.0)
    }
}

/// The UUID version of a seal that ends with a checksum. A stored seal of version 4 has none.
const WITH_CHECKSUM: usize = 8;

/// Returns a short hash. It detects accidental changes, not forgeries.
fn hash(bytes: &[u8]) -> [u8; 4] {
    let digest = Md5::digest(bytes);
    [digest[0], digest[1], digest[2], digest[3]]
}

fn encode_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn decode_hex(hex: &str) -> Result<Vec<u8>> {
    let wrong = || Error::corrupt("the transaction ids in the mirror are not valid hexadecimal");
    if !hex.is_ascii() || !hex.len().is_multiple_of(2) {
        return Err(wrong());
    }
    let pairs = (0..hex.len()).step_by(2).filter_map(|at| hex.get(at..at + 2));
    pairs.map(|pair| u8::from_str_radix(pair, 16).map_err(|_| wrong())).collect()
}

impl MirrorEntry {
    /// Converts a consumer's state to the form that a mirror stores, or returns `None` if it has no
    /// checkpoint. The result gets a new seal: the bytes that identify the mirror (`tag`), 58
    /// random bits and a checksum. [`Self::complete`] fills in the other fields.
    pub(super) fn from_delivered(
        delivered: &DeliveryState,
        history: &[Branch],
        tag: MirrorTag,
    ) -> Option<Self> {
        let position = delivered.checkpoint?;
        let history = history
            .iter()
            .map(|branch| StoredBranch { timeline: branch.timeline, end: branch.end.to_string() });
        let block = |(block, xids): (u64, Vec<u8>)| StoredBlock { block, xids: encode_hex(&xids) };
        let recovery = |one: &PartialCatchUp| StoredRecovery {
            snapshot: one.snapshot.to_string(),
            floor: one.restored_seq,
            seq: one.seq,
        };
        let mut entry = Self {
            identity: String::new(),
            seal: Uuid::nil(),
            written_ms: 0,
            system: position.system,
            timeline: position.timeline,
            history: history.collect(),
            lsn: position.lsn.to_string(),
            ordinal: position.ordinal,
            parked_by: String::new(),
            base: delivered.baseline.as_ref().map(StoredBase::from_baseline),
            after: delivered.complete_xids.encode_blocks().into_iter().map(block).collect(),
            partial: delivered.partial.map(|part| StoredPartial { xid: part.xid, seq: part.seq }),
            recoveries: delivered.partial_catch_ups.iter().map(recovery).collect(),
        };
        let mut seal = Uuid::new_v4().into_bytes();
        seal[..4].copy_from_slice(&tag.0);
        seal[12..].copy_from_slice(&entry.compute_checksum());
        entry.seal = Builder::from_custom_bytes(seal).into_uuid();
        Some(entry)
    }

    /// Adds the values that the source's database returned when it stored the seal.
    pub(super) fn complete(self, seal: Seal) -> Self {
        let Seal { identity, written_ms, insert_lsn } = seal;
        Self { identity, written_ms, parked_by: insert_lsn.to_string(), ..self }
    }

    /// Hashes every field that says which events were delivered. Stored seals contain this
    /// checksum, so its input must never change.
    fn compute_checksum(&self) -> [u8; 4] {
        let position = (self.system, self.timeline, &self.history, &self.lsn, self.ordinal);
        let rows = (&self.base, &self.after, &self.partial, &self.recoveries);
        hash(&serde_json::to_vec(&(position, rows)).expect("texts and numbers are valid JSON"))
    }

    /// Returns whether this mirrored checkpoint's values can be parsed, and match the checksum in
    /// its seal.
    pub(super) fn is_intact(&self) -> bool {
        let fits = self.seal.get_version_num() != WITH_CHECKSUM
            || self.seal.as_bytes().ends_with(&self.compute_checksum());
        let is_readable = self.to_delivered().is_ok() && self.history().is_ok();
        fits && is_readable && Lsn::parse(&self.parked_by).is_ok()
    }

    /// Returns the checkpoint's position.
    ///
    /// # Errors
    /// `Corrupt` for an invalid LSN.
    pub(crate) fn position(&self) -> Result<WalPosition> {
        let Self { system, timeline, ordinal, .. } = *self;
        Ok(WalPosition { system, timeline, lsn: Lsn::parse(&self.lsn)?, ordinal })
    }

    /// Returns where the earlier timelines ended.
    ///
    /// # Errors
    /// `Corrupt`, as [`Self::position`].
    pub(crate) fn history(&self) -> Result<History> {
        let branch =
            |one: &StoredBranch| Ok(Branch { timeline: one.timeline, end: Lsn::parse(&one.end)? });
        self.history.iter().map(branch).collect()
    }

    /// Returns whether `other` may replace this checkpoint in a mirror. Within one outbox and
    /// cluster, it must not have an earlier timeline or position. A checkpoint of another outbox or
    /// cluster may always replace it.
    ///
    /// # Errors
    /// `Corrupt` for an invalid LSN.
    pub(crate) fn is_replaceable_by(&self, other: &Self) -> Result<bool> {
        if (&self.identity, self.system) != (&other.identity, other.system) {
            return Ok(true);
        }
        let key = |entry: &Self| entry.position().map(|at| (at.timeline, at.key()));
        Ok(key(self)? <= key(other)?)
    }

    /// Returns how long ago this checkpoint was mirrored, when the source database's clock shows
    /// `now_ms`.
    pub(crate) fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.written_ms))
    }

    /// Returns the mirrored checkpoint, and the rows that are delivered up to it.
    ///
    /// # Errors
    /// `Corrupt` if a value can't be parsed.
    pub(crate) fn to_delivered(&self) -> Result<DeliveryState> {
        let mut complete_xids = Xids::default();
        for one in &self.after {
            complete_xids.decode_block(one.block, &decode_hex(&one.xids)?)?;
        }
        let recovery = |one: &StoredRecovery| {
            let snapshot = Snapshot::parse(&one.snapshot)?;
            Ok(PartialCatchUp { snapshot, restored_seq: one.floor, seq: one.seq })
        };
        Ok(DeliveryState {
            checkpoint: Some(self.position()?),
            baseline: self.base.as_ref().map(StoredBase::to_baseline).transpose()?,
            complete_xids,
            partial: self.partial.map(|StoredPartial { xid, seq }| PartialTransaction { xid, seq }),
            partial_catch_ups: self.recoveries.iter().map(recovery).collect::<Result<_>>()?,
        })
    }
}

impl StoredBase {
    fn from_baseline(baseline: &Baseline) -> Self {
        Self {
            snapshot: baseline.snapshot.to_string(),
            lsn: baseline.lsn.to_string(),
            seq: baseline.last_seq,
            floor: baseline.restored_seq,
            system: baseline.system,
            timeline: baseline.timeline,
            publication: baseline.publication.clone(),
        }
    }

    fn to_baseline(&self) -> Result<Baseline> {
        Ok(Baseline {
            snapshot: Snapshot::parse(&self.snapshot)?,
            lsn: Lsn::parse(&self.lsn)?,
            last_seq: self.seq,
            restored_seq: self.floor,
            system: self.system,
            timeline: self.timeline,
            publication: self.publication.clone(),
        })
    }
}

/// One consumer's new checkpoint, to be written to a mirror.
#[derive(Debug, Clone)]
pub(crate) struct MirrorUpdate {
    pub(super) consumer: String,
    pub(super) entry: MirrorEntry,
    /// The seal of a checkpoint in the mirror that may be replaced even if it is ahead of the new
    /// one.
    pub(super) replaces: Option<Uuid>,
}

impl MirrorUpdate {
    pub(super) fn can_replace(&self, known: &MirrorEntry) -> Result<bool> {
        Ok(self.replaces == Some(known.seal) || known.is_replaceable_by(&self.entry)?)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::mirror) fn mirror_entry(timeline: u32, lsn: u64) -> MirrorEntry {
        let mut complete_xids = Xids::default();
        [70_001, 70_002, 140_000].into_iter().for_each(|xid| complete_xids.insert(xid));
        let snapshot = Snapshot::parse("10:70000:11,12").expect("a snapshot");
        let delivered = DeliveryState {
            checkpoint: Some(WalPosition {
                system: u64::MAX - 1,
                timeline,
                lsn: Lsn(lsn),
                ordinal: 3,
            }),
            baseline: Some(Baseline {
                snapshot: snapshot.clone(),
                lsn: Lsn(5),
                last_seq: 9,
                restored_seq: 1,
                system: u64::MAX - 1,
                timeline: 1,
                publication: "16384:9".to_owned(),
            }),
            complete_xids,
            partial: Some(PartialTransaction { xid: 140_001, seq: 77 }),
            partial_catch_ups: vec![PartialCatchUp { snapshot, restored_seq: 0, seq: i64::MIN }],
        };
        let history = [Branch { timeline: 1, end: Lsn(3) }];
        let seal = Seal { identity: "i".to_owned(), written_ms: 1_000, insert_lsn: Lsn(4) };
        let entry = MirrorEntry::from_delivered(&delivered, &history, MirrorTag::from_name("a"))
            .expect("it stands somewhere");
        let entry = entry.complete(seal);
        assert_eq!(entry.to_delivered().expect("its own"), delivered);
        assert_eq!(entry.history().expect("its own"), history);
        assert_eq!(entry.age(3_000), Duration::from_secs(2));
        entry
    }

    #[test]
    fn a_standing_reads_back_whole() {
        let entry = mirror_entry(2, 4_096);
        let text = serde_json::to_string(&entry).expect("JSON");
        assert_eq!(serde_json::from_str::<MirrorEntry>(&text).expect("its own"), entry);
    }

    #[test]
    fn what_was_changed_by_hand_is_refused() {
        let mut broken = mirror_entry(2, 4_096);
        broken.after[0].xids = "0é".to_owned();
        assert!(broken.to_delivered().is_err());
        broken.after[0].xids = "0".to_owned();
        assert!(broken.to_delivered().is_err());
        broken.after.clear();
        broken.lsn = "x".to_owned();
        assert!(broken.to_delivered().is_err());
    }

    #[test]
    fn a_seal_names_its_mirror_and_shows_a_changed_value() {
        let good = mirror_entry(2, 4_096);
        assert!(good.is_intact() && good.seal.to_string().starts_with("0cc175b9-"));
        assert_ne!(good.seal, mirror_entry(2, 4_096).seal);
        assert_eq!(encode_hex(&good.compute_checksum()), "27045913", "stored copies have this one");
        let changes: [fn(&mut MirrorEntry); 5] = [
            |entry| entry.lsn = "0/2000".to_owned(),
            |entry| entry.after[0].block += 5,
            |entry| entry.base.as_mut().expect("a base").snapshot = "10:90000:".to_owned(),
            |entry| entry.partial.as_mut().expect("a part").seq += 1,
            |entry| entry.recoveries[0].seq = 5,
        ];
        for change in changes {
            let mut changed = good.clone();
            change(&mut changed);
            assert!(!changed.is_intact(), "{changed:?}");
        }
        assert!(MirrorEntry { seal: Uuid::new_v4(), ..good }.is_intact(), "it has no checksum");
    }

    #[test]
    fn a_copy_never_moves_back_on_a_timeline() {
        let gives_way =
            |from: &MirrorEntry, to: &MirrorEntry| from.is_replaceable_by(to).expect("places");
        let low = mirror_entry(1, 8);
        let high = mirror_entry(1, 16);
        let later = mirror_entry(2, 8);
        assert!(gives_way(&low, &high) && !gives_way(&high, &low) && gives_way(&high, &high));
        assert!(gives_way(&high, &later) && !gives_way(&later, &high));
        let mut other = mirror_entry(1, 8);
        other.identity = "j".to_owned();
        assert!(gives_way(&later, &other), "the outbox was made anew");
    }
}
