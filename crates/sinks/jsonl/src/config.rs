//! The settings of `kind = "jsonl"` in a `[[sink]]` table.
//!
//! Invariant: if `check` accepts the settings, only the file system can keep the sink from opening.

use std::path::PathBuf;
use std::time::Duration;

use postrider_core::{Error, Result};
use postrider_settings::Settings;
use postrider_settings::units::{DECADE, SECOND};

/// Settings of the sink that writes each event as a line of JSON, to a file or standard output.
///
/// The settings of a [`JsonLines`](crate::JsonLines) sink.
#[derive(Debug, Clone, PartialEq, Eq, Settings)]
#[non_exhaustive]
pub struct JsonlConfig {
    /// The file, or `-` for standard output. Its folder must exist.
    #[setting(required)]
    pub path: PathBuf,
    /// Waits until the lines are on disk before confirming them. If false, a power cut can lose
    /// confirmed events, but a process crash cannot.
    #[setting(default = "true")]
    pub fsync: bool,
    /// Starts a new file before the current one would exceed this many bytes.
    #[setting(shape = Size, range = 1..=1 << 50)]
    pub rotate_size: Option<u64>,
    /// Starts a new file when the current one reaches this age.
    #[setting(range = SECOND..=DECADE)]
    pub rotate_age: Option<Duration>,
    /// How many rotated files to keep; by default all.
    #[setting(range = 0..=1_000_000)]
    pub keep: Option<usize>,
}

impl JsonlConfig {
    /// Returns whether the lines go to standard output.
    pub fn is_standard_output(&self) -> bool {
        self.path.as_os_str() == "-"
    }

    /// Refuses impossible values, naming the key and the remedy.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent).
    pub fn check(&self) -> Result<()> {
        self.check_ranges()?;
        let rotates = self.rotate_size.is_some() || self.rotate_age.is_some();
        let (key, problem, remedy) =
            if self.is_standard_output() && (rotates || self.keep.is_some()) {
                let problem = "path = \"-\" is standard output, which cannot be rotated";
                ("path", problem, "remove the rotation settings")
            } else if self.path.file_name().is_none() {
                ("path", "path does not name a file", "set it to a file such as \"events.jsonl\"")
            } else if self.keep.is_some() && !rotates {
                let problem = "`keep` is only used with rotate_size or rotate_age";
                ("keep", problem, "set one of them, or remove `keep`")
            } else {
                return Ok(());
            };
        Err(Error::permanent(problem).with_remedy(remedy).with_key(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_safe_and_unknown_keys_refused() {
        let config: JsonlConfig =
            postrider_settings::from_toml("path = 'events.jsonl'").expect("valid");
        assert_eq!(config, JsonlConfig::new("events.jsonl"));
        assert!(postrider_settings::from_toml::<JsonlConfig>("path = 'a'\nfsnyc = true").is_err());
    }

    #[test]
    fn impossible_values_are_refused_by_key() {
        for (text, key) in [
            ("path = '-'\nkeep = 1", "rotated"),
            ("path = '-'\nrotate_size = 1", "rotated"),
            ("path = '/'", "path"),
            ("path = ''", "path"),
            ("path = 'a'\nrotate_size = 0", "rotate_size"),
            ("path = 'a'\nrotate_age = '0s'", "rotate_age"),
            ("path = 'a'\nkeep = 3", "keep"),
        ] {
            let error = match postrider_settings::from_toml::<JsonlConfig>(text) {
                Ok(config) => config.check().expect_err(text).to_string(),
                Err(problems) => problems.to_string(),
            };
            assert!(error.contains(key), "{text}: {error}");
        }
    }
}
