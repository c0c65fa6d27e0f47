//! Lets the relays of a group post short texts for each other in the database that they share.
//!
//! Every store keeps lists of live relays: names of up to 255 bytes that expire. A text is such a
//! name, in a group of its own. So this needs no table and no right of its own. Only a store's
//! removal reads the lists of all groups. It skips those that begin with [`GROUP_PREFIX`].
//!
//! Invariant: a relay's details count only while its head exists. The head is written after the
//! details, and expires soon after its last renewal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Code, GroupName, Leases, Notice, RelayId, Result, codes};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

/// The time between two rounds of posting and reading. A change reaches the other relays within
/// two rounds. Three rounds fit between two samples of a chart, so its rates are even.
pub(crate) const ROUND: Duration = Duration::from_millis(3_333);
/// How long a head lasts. PostgreSQL renews a name once half of its time is over, which is in every
/// second round.
const HEAD_TTL: Duration = Duration::from_secs(12);
/// How long a detail lasts. The time is long, so that details that do not change cost little.
const DETAIL_TTL: Duration = Duration::from_secs(600);
/// How often all details are renewed. One renewal falls into the second half of [`DETAIL_TTL`].
const RENEW_DETAILS_EVERY: Duration = Duration::from_secs(240);
/// How long a relay tries to delete its texts. What is left expires by itself.
const WITHDRAW_WITHIN: Duration = Duration::from_secs(2);
/// Begins the name of each group of postings. It is a stored format, which the stores know too.
const GROUP_PREFIX: &str = "postrider/postings/";
/// The marks of a head and of a detail. They are a stored format.
const HEAD: &str = "head";
const DETAIL: &str = "detail";
/// The mark of a piece of a detail that is too long for one name.
const PIECE: &str = "piece";
/// The bytes of text in one piece. They leave room for the author, the mark and the piece's place.
const PIECE_BYTES: usize = 200;

/// The texts of one relay. The head may have about 230 bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Posting {
    pub(crate) head: String,
    /// While a detail is being replaced, a reader may get both the old and the new one.
    pub(crate) details: Vec<String>,
}

/// The postings of all relays, by the [`hash_text`] of each relay's id.
pub(crate) type Postings = BTreeMap<u32, Posting>;

/// One relay's access to the postings of a group.
pub(crate) struct Bulletin {
    leases: Arc<dyn Leases>,
    group: GroupName,
    /// The start of each name that this relay writes.
    prefix: String,
    /// This relay's names that the database is known to have.
    stored: BTreeSet<RelayId>,
    renew_at: Instant,
}

impl Bulletin {
    /// Prepares the postings about `subject`. A new format of the texts needs a new subject.
    /// Returns `None` if the group's name leaves no room for the subject.
    pub(crate) fn new(
        leases: Arc<dyn Leases>,
        group: &GroupName,
        subject: &str,
        relay: &str,
    ) -> Option<Self> {
        Some(Self {
            leases,
            group: GroupName::new(format!("{GROUP_PREFIX}{group}/{subject}")).ok()?,
            prefix: format!("{} ", hash_text(relay)),
            stored: BTreeSet::new(),
            renew_at: Instant::now(),
        })
    }

    /// Replaces this relay's posting, and returns the postings of the other relays. If nothing has
    /// changed, that takes one call of the store.
    pub(crate) async fn exchange(&mut self, own: &Posting) -> Result<Postings> {
        let head = self.build_name(HEAD, &own.head)?;
        let mut details = BTreeSet::new();
        for text in &own.details {
            details.extend(self.build_detail(text)?);
        }
        let began = Instant::now();
        let is_due = began >= self.renew_at;
        for detail in &details {
            if is_due || !self.stored.contains(detail) {
                self.leases.join(&self.group, detail, DETAIL_TTL).await?;
                self.stored.insert(detail.clone());
            }
        }
        if is_due {
            self.renew_at = began + RENEW_DETAILS_EVERY;
        }
        let all = self.leases.join(&self.group, &head, HEAD_TTL).await?;
        // The database's own list also has the writes whose outcome was unknown.
        self.stored = all.iter().filter(|name| self.is_own(name)).cloned().collect();
        for name in &all {
            if self.is_own(name) && *name != head && !details.contains(name) {
                self.leases.leave(&self.group, name).await?;
                self.stored.remove(name);
            }
        }
        Ok(self.parse_names(&all))
    }

    /// Returns the postings of the other relays, and writes nothing.
    pub(crate) async fn read(&self) -> Result<Postings> {
        Ok(self.parse_names(&self.leases.relays(&self.group).await?))
    }

    /// Tries to delete this relay's posting. Calls the store only if there is one.
    pub(crate) async fn withdraw(&mut self) {
        let delete = async {
            // The head sorts after the details, and must go first.
            while let Some(name) = self.stored.pop_last() {
                if self.leases.leave(&self.group, &name).await.is_err() {
                    break;
                }
            }
        };
        let _ = tokio::time::timeout(WITHDRAW_WITHIN, delete).await;
    }

    fn build_name(&self, mark: &str, text: &str) -> Result<RelayId> {
        RelayId::new(format!("{}{mark} {text}", self.prefix))
    }

    /// Returns the names that store a detail. Each piece has the hash of the whole text, and ends
    /// with a dot, because SQL Server ignores a space at the end of a name.
    fn build_detail(&self, text: &str) -> Result<Vec<RelayId>> {
        if let Ok(name) = self.build_name(DETAIL, text) {
            return Ok(vec![name]);
        }
        let mut names = Vec::new();
        let mut rest = text;
        while !rest.is_empty() {
            let piece;
            (piece, rest) = rest.split_at(rest.floor_char_boundary(PIECE_BYTES));
            let piece = format!("{} {:03} {piece}.", hash_text(text), names.len());
            names.push(self.build_name(PIECE, &piece)?);
        }
        Ok(names)
    }

    fn is_own(&self, name: &RelayId) -> bool {
        name.as_str().starts_with(&self.prefix)
    }

    fn parse_names(&self, names: &[RelayId]) -> Postings {
        let mut postings = Postings::new();
        let mut wholes = BTreeMap::<(u32, &str), String>::new();
        // The order puts the pieces of a detail in their places.
        for name in BTreeSet::from_iter(names.iter().filter(|name| !self.is_own(name))) {
            let Some((author, rest)) = name.as_str().split_once(' ') else { continue };
            let Ok(author) = author.parse::<u32>() else { continue };
            let posting = postings.entry(author).or_default();
            match rest.split_once(' ') {
                Some((HEAD, text)) => posting.head = text.to_owned(),
                Some((DETAIL, text)) => posting.details.push(text.to_owned()),
                Some((PIECE, text)) => {
                    if let [hash, _, piece] = Vec::from_iter(text.splitn(3, ' '))[..] {
                        let whole = wholes.entry((author, hash)).or_default();
                        whole.push_str(piece.strip_suffix('.').unwrap_or(piece));
                    }
                }
                _ => {}
            }
        }
        for ((author, hash), text) in wholes {
            // A detail lacks pieces while it is written or deleted.
            if hash_text(&text).to_string() == hash {
                postings.entry(author).or_default().details.push(text);
            }
        }
        postings.retain(|_, posting| !posting.head.is_empty());
        postings
    }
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
    async fn a_posting_is_replaced_whole_and_ends_with_its_head() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("postrider.toml");
        std::fs::write(&file, "[source]\nkind = 'sqlite'\nurl = 'app.db'").unwrap();
        let config = load(KINDS, &file, Requirement::Source, Lookup::Resolve).unwrap();
        let leases = crate::open_with(&config, SchemaOnOpen::Migrate).await.unwrap().store.leases;
        let [mut writer, reader] = ["a", "b"].map(|name| {
            let relay = RelayId::new(name).unwrap();
            Bulletin::new(Arc::clone(&leases), &config.group, "test", relay.as_str()).unwrap()
        });
        for (head, details) in [("1", ["x", "y"]), ("2", ["y", "z"])] {
            let posting = Posting { head: head.into(), details: details.map(String::from).into() };
            assert!(writer.exchange(&posting).await.unwrap().is_empty());
            assert_eq!(reader.read().await.unwrap(), Postings::from([(hash_text("a"), posting)]));
            assert_eq!(leases.relays(&writer.group).await.unwrap().len(), 3);
        }
        assert!(leases.relays(&config.group).await.unwrap().is_empty());

        leases.leave(&writer.group, writer.stored.last().unwrap()).await.unwrap();
        assert!(reader.read().await.unwrap().is_empty());
        writer.withdraw().await;
        assert!(leases.relays(&writer.group).await.unwrap().is_empty());
    }
}
