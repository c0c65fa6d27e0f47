//! The settings for reading the log, and their checks.

use std::path::PathBuf;

use postrider_core::{Error, Result};
use postrider_settings::{Settings, choices};
use postrider_store_postgres::PostgresConfig;

pub use mirrors::{MirrorTarget, MirrorTargets};

mod mirrors;

/// Longest name of a slot or a publication, in bytes: the server's own limit.
pub const MAX_SLOT_NAME_BYTES: usize = 63;

/// The longest value of the setting `messages`, the prefix of logical decoding messages, in bytes;
/// the SQL function `emit` has the same limit.
const MAX_PREFIX_BYTES: usize = 8_192;
const _: () = assert!(MAX_PREFIX_BYTES <= postrider_postgres_replication::VALUE_HEAD_BYTES);

/// What to do when the slot no longer has the next events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Recover {
    /// Read from the table exactly what is missing, and go on.
    #[default]
    Auto,
    /// Stop, and say what is missing.
    Halt,
}

choices!(Recover { Auto = "auto", Halt = "halt" });

/// An outbox in a PostgreSQL database, read from the server's write-ahead log.
///
/// The settings of a [`PostgresWal`](crate::PostgresWal).
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct WalConfig {
    /// The name of the replication slot, in lower-case letters, digits and `_`. The first run
    /// creates the slot. Each outbox needs its own. The default is `postrider_`, the outbox's name,
    /// `_db` and the database's OID. An outbox that already uses the name without the last two
    /// parts keeps it.
    pub slot: String,
    /// The publication, which `init` creates; by default `postrider_` and the outbox's name.
    pub publication: String,
    /// What happens when the slot has lost events. `auto` reads them from the table. `halt` halts
    /// the sink and reports what is missing; the relay keeps running and replaces the slot.
    pub recover: Recover,
    /// Reads logical decoding messages with this prefix instead of the outbox's rows. The SQL
    /// function `emit` writes such messages. **If the slot is lost, its unread messages are lost.**
    ///
    /// Reading then halts, even with `recover = "auto"`.
    pub messages: Option<String>,
    /// Keeps copies of the checkpoints, each under a name. A value is a file path that begins with
    /// `/` or `./`, or the URL of another PostgreSQL database. Each outbox needs its own files.
    ///
    /// A mirror is written after the database, at most once a second, and when the relay stops. At
    /// startup, the relay uses the most advanced copy if it is ahead of the database and both have
    /// the same history.
    pub mirrors: MirrorTargets,
    /// Adds one mirror in this file. The mirror's name is `mirror_file`.
    pub mirror_file: Option<PathBuf>,
    /// Adds one mirror in the database at this URL. The mirror's name is `mirror_url`.
    #[setting(key = "mirror_url")]
    pub mirror_database: Option<PostgresConfig>,
}

impl WalConfig {
    /// Returns all mirrors with their names: `mirror_file`, `mirror_url`, then those of `mirrors`.
    pub fn list_mirrors(&self) -> Vec<(String, MirrorTarget)> {
        let file = self.mirror_file.clone().map(MirrorTarget::File);
        let database = self.mirror_database.clone().map(Box::new).map(MirrorTarget::Database);
        let single = mirrors::SINGLE_KEYS.into_iter().zip([file, database]);
        let single = single.filter_map(|(key, target)| Some((key.to_owned(), target?)));
        single.chain(self.mirrors.0.clone()).collect()
    }

    /// Checks the options, and names the publication if it has no name.
    pub(crate) fn validate(mut self, outbox: &str) -> Result<Self> {
        if self.publication.is_empty() {
            self.publication = format!("postrider_{outbox}");
        }
        if self.messages.as_deref().is_some_and(str::is_empty) {
            return Err(Error::for_setting("messages", "the prefix is empty")
                .with_remedy("set it to the prefix that you pass to emit"));
        }
        if self.messages.as_ref().is_some_and(|prefix| prefix.len() > MAX_PREFIX_BYTES) {
            return Err(Error::for_setting("messages", "the prefix is too long")
                .with_remedy(format!("use up to {MAX_PREFIX_BYTES} bytes")));
        }
        mirrors::check_mirrors(&self.list_mirrors())?;
        let legal = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_';
        if self.slot.len() > MAX_SLOT_NAME_BYTES || !self.slot.bytes().all(legal) {
            let problem = format!("{:?} is not a valid slot name", self.slot);
            let remedy =
                format!("use up to {MAX_SLOT_NAME_BYTES} lower-case letters, digits and _");
            return Err(Error::for_setting("slot", problem).with_remedy(remedy));
        }
        let control = self.publication.chars().any(char::is_control);
        if self.publication.len() > MAX_SLOT_NAME_BYTES || control {
            let problem = format!("the name has {} bytes", self.publication.len());
            let remedy =
                format!("up to {MAX_SLOT_NAME_BYTES} are allowed, without control characters");
            return Err(Error::for_setting("publication", problem).with_remedy(remedy));
        }
        Ok(self)
    }
}
