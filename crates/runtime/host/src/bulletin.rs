//! Lets relays post reports for each other and for commands, as named records.
//!
//! Invariant: a relay has at most one record on each bulletin, and only it writes that record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{
    Code, Error, GroupName, NamedRecord, NamedRecords, Notice, RelayId, RelayStore, Result, codes,
};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use sha2::{Digest, Sha256};

/// The time between two rounds of posting and reading. A change reaches the other relays within
/// two rounds. Three rounds fit between two samples of a chart, so its rates are even.
pub(crate) const ROUND: Duration = Duration::from_millis(3_333);
/// How long a report counts that is renewed in every second round.
pub(crate) const REPORT_TTL: Duration = Duration::from_secs(12);
/// The subject of the reports about faults. It is a stored format.
pub(crate) const HEALTH: &str = "health";
/// The age at which any relay deletes an expired report, which a crashed relay has left.
const DELETE_AFTER: Duration = Duration::from_secs(600);
/// How long a relay tries to delete its report.
const WITHDRAW_WITHIN: Duration = Duration::from_secs(2);

/// One relay's access to the reports of one kind.
pub(crate) struct Bulletin {
    records: Arc<dyn NamedRecords>,
    kind: String,
    relay: String,
    ttl: Duration,
    may_have_posted: bool,
}

impl Bulletin {
    /// Prepares the records of `kind`, each of which counts for `ttl`.
    pub(crate) fn new(store: &RelayStore, kind: String, relay: &str, ttl: Duration) -> Self {
        let (records, relay) = (Arc::clone(&store.records), relay.to_owned());
        Self { records, kind, relay, ttl, may_have_posted: false }
    }

    /// Prepares a group's reports about `subject`. A new format needs a new subject.
    pub(crate) fn about(store: &RelayStore, group: &GroupName, subject: &str, relay: &str) -> Self {
        Self::new(store, format_kind(subject, group), relay, REPORT_TTL)
    }

    /// Replaces this relay's report, and returns those of the other relays by their ids. It writes
    /// only if the report has changed, or a third of its time is over.
    pub(crate) async fn exchange<T>(&mut self, own: &T) -> Result<BTreeMap<String, T>>
    where
        T: Serialize + DeserializeOwned + Sync,
    {
        let Self { records, kind, relay, ttl, may_have_posted } = self;
        let text = serde_json::to_string(own).expect("texts serialise");
        let all = records.read_records(kind).await?;
        let stored = all.iter().find(|record| record.name == *relay);
        *may_have_posted = true;
        if stored.is_none_or(|stored| stored.text != text || stored.age > *ttl / 3)
            && !records.write_record(kind, relay, stored.map_or(0, |it| it.version), &text).await?
        {
            return Err(Error::transient("another process has changed this relay's record"));
        }
        for old in all.iter().filter(|it| it.name != *relay && it.age > DELETE_AFTER.max(*ttl)) {
            records.delete_record(kind, &old.name, old.version).await?;
        }
        Ok(self.parse(all))
    }

    /// Returns the reports of the other relays, and writes nothing.
    pub(crate) async fn read<T: DeserializeOwned>(&self) -> Result<BTreeMap<String, T>> {
        Ok(self.parse(self.records.read_records(&self.kind).await?))
    }

    /// Tries to delete this relay's report. Calls the store only if there may be one.
    pub(crate) async fn withdraw(&mut self) {
        let Self { records, kind, relay, may_have_posted, .. } = self;
        let delete = async {
            for own in records.read_records(kind).await?.iter().filter(|it| it.name == *relay) {
                records.delete_record(kind, relay, own.version).await?;
            }
            Ok::<_, Error>(())
        };
        if *may_have_posted {
            let deleted = tokio::time::timeout(WITHDRAW_WITHIN, delete).await;
            *may_have_posted = !matches!(deleted, Ok(Ok(())));
        }
    }

    fn parse<T: DeserializeOwned>(&self, all: Vec<NamedRecord>) -> BTreeMap<String, T> {
        let others = all.into_iter().filter(|it| it.name != self.relay && it.age < self.ttl);
        others.filter_map(|it| Some((it.name, serde_json::from_str(&it.text).ok()?))).collect()
    }
}

/// Returns the kind of a group's records about `subject`. A group's own name may be too long.
pub(crate) fn format_kind(subject: &str, group: &GroupName) -> String {
    format!("{subject}-{:08x}", hash_text(group.as_str()))
}

/// Returns a group's live relays, and those that stand aside.
///
/// # Errors
/// When the database fails.
pub async fn list_running(store: &RelayStore, group: &GroupName) -> Result<BTreeSet<RelayId>> {
    let live = store.leases.relays(group).await?;
    let postings = Bulletin::about(store, group, HEALTH, "").read::<IgnoredAny>().await?;
    Ok(postings.into_keys().filter_map(|id| RelayId::new(id).ok()).chain(live).collect())
}

/// Returns a hash that is the same in every process and every release.
pub(crate) fn hash_text(text: &str) -> u32 {
    let digest = Sha256::digest(text.as_bytes());
    u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])
}

/// Describes a failure on another relay. Relays post only a failure's code, because its text can
/// quote a server's answer or a command's output, and so a secret.
pub(crate) fn describe_failure(relay: &str, code: Option<&'static Code>) -> Notice {
    let cause = code.filter(|code| *code != codes::RELAY_READY);
    let cause = cause.map(|code| format!(" ({}: {})", code.id, code.why)).unwrap_or_default();
    let problem = format!("relay {relay} reports a failure{cause}");
    Notice::new(code, problem).with_remedy("see that relay's console or log")
}

#[cfg(test)]
mod tests {
    use postrider_core::SchemaOnOpen;
    use postrider_kinds::KINDS;
    use postrider_settings::Lookup;

    use super::*;
    use crate::config::{Requirement, load};

    #[tokio::test]
    async fn a_report_is_written_when_it_changes_and_counts_until_it_ends() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("postrider.toml");
        std::fs::write(&file, "[source]\nkind = 'sqlite'\nurl = 'app.db'").unwrap();
        let config = load(KINDS, &file, None, Requirement::Source, Lookup::Resolve).unwrap();
        let store = config.open(SchemaOnOpen::Migrate).await.unwrap().store;
        let [mut writer, mut reader] =
            ["a", "b"].map(|relay| Bulletin::about(&store, &config.group, "test", relay));
        writer.ttl = Duration::MAX;
        for (report, version) in [(7, 1), (7, 1), (8, 2)] {
            assert!(writer.exchange(&report).await.unwrap().is_empty());
            assert_eq!(reader.read().await.unwrap(), BTreeMap::from([("a".to_owned(), report)]));
            assert_eq!(store.records.read_records(&writer.kind).await.unwrap()[0].version, version);
        }
        reader.ttl = Duration::ZERO;
        assert!(reader.read::<i32>().await.unwrap().is_empty());
        writer.withdraw().await;
        assert_eq!(store.records.read_records(&writer.kind).await.unwrap(), []);
    }
}
