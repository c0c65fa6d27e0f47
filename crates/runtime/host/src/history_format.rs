//! The texts that relays and commands write to the history, and later read back.
//!
//! Invariant: these texts look like prose, but they are a stored format. Databases keep them, and
//! relays of other releases read them, so they must not be reworded.

use std::fmt;

use postrider_core::HistoryEntry;
use serde::{Deserialize, Serialize};

use crate::config::Config;

/// The verb of a relay's first entry in the history.
pub(crate) const STARTED: &str = "start";
/// The verb of a start that was refused because of its file.
pub(crate) const REFUSED: &str = "start refused";
/// The history's verb for a reload that applied the whole file.
pub const RELOADED: &str = "reloaded";
/// The history's verb for a reload that could not apply some changes, such as those that need a
/// restart.
pub(crate) const RELOADED_PARTLY: &str = "reloaded partly";
/// The history's verb for a reload that failed, and so changed nothing.
pub(crate) const RELOAD_FAILED: &str = "reload failed";

/// What a relay runs, stored as `version V, configuration C`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct RelaySetup {
    /// The program's version, with its commit if that is known.
    pub version: String,
    /// The result of [`Config::compute_fingerprint`].
    pub fingerprint: String,
}

impl fmt::Display for RelaySetup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "version {}, configuration {}", self.version, self.fingerprint)
    }
}

impl RelaySetup {
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            version: crate::build::describe_version(),
            fingerprint: config.compute_fingerprint(),
        }
    }
}

/// Returns the history's `detail` text for a relay's start or reload: the [`RelaySetup`], then each
/// note after `; `.
pub(crate) fn format_detail(config: &Config, notes: &[String]) -> String {
    [&[RelaySetup::of(config).to_string()], notes].concat().join("; ")
}

/// Returns the end of a reload request's `detail` text in the history: a hash of the
/// `[[source.table]]` rules in the sender's file.
pub(crate) fn format_tables_suffix(config: &Config) -> String {
    format!(", tables {}", config.hash_tables())
}

/// Returns whether the sender of a reload request has the same `[[source.table]]` rules as
/// `config`.
pub(crate) fn has_same_tables(request: &HistoryEntry, config: &Config) -> bool {
    request.action.detail.ends_with(&format_tables_suffix(config))
}

/// Returns the `reason` of the history entries in which relays answer the reload request with this
/// number.
pub fn format_request_reason(number: u64) -> String {
    format!("entry {number}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setup_that_a_release_stored_is_still_written_in_the_same_words() {
        let setup =
            RelaySetup { version: "0.1.0 (b25f9ff)".into(), fingerprint: "05a5d19e".into() };
        assert_eq!(setup.to_string(), "version 0.1.0 (b25f9ff), configuration 05a5d19e");
    }
}
