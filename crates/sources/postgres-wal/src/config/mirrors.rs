//! The settings of the checkpoints' mirrors.
//!
//! Invariant: only a text that begins like a path counts as a path, so a mistyped URL and its
//! password are never shown.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf, absolute};

use postrider_core::{Error, Notice, Result, Secret};
use postrider_postgres_connect::has_address_form;
use postrider_settings::{Setting, Shape, Value};
use postrider_store_postgres::PostgresConfig;
use postrider_store_postgres::tables::parse_address;

/// The settings that each add one mirror. They are also the names of these mirrors.
pub(super) const SINGLE_KEYS: [&str; 2] = ["mirror_file", "mirror_url"];
/// The longest name of a mirror. Names are limited because they become values of a metric's label.
const MAX_NAME_BYTES: usize = 63;
/// The URL schemes that common tools use for object storage.
const OBJECT_STORAGE: [&str; 9] =
    ["s3", "s3a", "gs", "gcs", "az", "abfs", "abfss", "http", "https"];

/// Where a mirror keeps its copy of the checkpoints.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum MirrorTarget {
    /// A file that only its owner may read.
    File(PathBuf),
    /// The table `postrider.wal_checkpoint_mirror` in another database, which is created if it is
    /// missing. Only the URL and the TLS settings are used.
    Database(Box<PostgresConfig>),
}

/// Mirrors by name. A name has letters, digits, `_` and `-`.
#[derive(Debug, Clone, Default)]
pub struct MirrorTargets(pub BTreeMap<String, MirrorTarget>);

impl MirrorTargets {
    /// Adds a file.
    #[must_use]
    pub fn file(mut self, name: impl Into<String>, path: impl Into<PathBuf>) -> Self {
        self.0.insert(name.into(), MirrorTarget::File(path.into()));
        self
    }

    /// Adds a database.
    #[must_use]
    pub fn database(mut self, name: impl Into<String>, database: PostgresConfig) -> Self {
        self.0.insert(name.into(), MirrorTarget::Database(Box::new(database)));
        self
    }
}

impl Setting for MirrorTargets {
    const SHAPE: Shape = Shape::SecretTable;

    fn from_value(value: Value) -> Self {
        let mut all = Self::default();
        for (name, secret) in BTreeMap::<String, Secret>::from_value(value) {
            let path = Path::new(secret.expose());
            all = if path.has_root() || path.starts_with(".") || path.starts_with("..") {
                all.file(name, path.strip_prefix(".").unwrap_or(path))
            } else {
                all.database(name, PostgresConfig::new(secret))
            };
        }
        all
    }
}

impl MirrorTarget {
    /// Returns what is wrong with the target, without repeating any part of a URL.
    fn find_problem(&self, can_be_path: bool) -> Option<Notice> {
        let database = match self {
            Self::File(path) if path.file_name().is_some() => return None,
            Self::File(_) => return Some("the path has no file name".to_owned().into()),
            Self::Database(database) => database,
        };
        let scheme = database.url.expose().trim().split_once("://").map(|(scheme, _)| scheme);
        if scheme.is_some_and(|scheme| OBJECT_STORAGE.contains(&scheme)) {
            let problem = Notice::new(None, "object storage is not supported yet");
            return Some(problem.with_remedy("use a file or a PostgreSQL database"));
        }
        let error = parse_address(database).err()?;
        let is_unclear = can_be_path && !has_address_form(database.url.expose());
        let other = if is_unclear { ", or a path that begins with / or ./" } else { "" };
        Some(match error.remedy() {
            Some(remedy) => {
                Notice::new(error.code(), error.problem()).with_remedy(format!("{remedy}{other}"))
            }
            None => Notice::new(error.code(), format!("{error}{other}")),
        })
    }

    fn is_same_as(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::File(one), Self::File(other)) => absolute(one).ok() == absolute(other).ok(),
            (Self::Database(one), Self::Database(other)) => one.url == other.url,
            _ => false,
        }
    }
}

/// Refuses an invalid name or target, and duplicates of either. The error starts with the setting's
/// name.
pub(super) fn check_mirrors(all: &[(String, MirrorTarget)]) -> Result<()> {
    for (at, (name, target)) in all.iter().enumerate() {
        let is_legal = |b: u8| b.is_ascii_alphanumeric() || b == b'_' || b == b'-';
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_legal) {
            return Err(Error::for_setting("mirrors", "a name is not valid")
                .with_remedy(format!("use up to {MAX_NAME_BYTES} letters, digits, _ and -")));
        }
        let single = SINGLE_KEYS.into_iter().find(|key| key == name);
        let refuse = |problem: String| match single {
            Some(key) => Error::for_setting(key, problem),
            None => Error::for_setting("mirrors", format!("{name}: {problem}")),
        };
        if let Some(found) = target.find_problem(single.is_none()) {
            let error = refuse(found.problem().to_owned()).with_code(found.code);
            return Err(error.with_remedy(found.remedy().unwrap_or_default()));
        }
        let mut earlier = all.iter().take(at);
        if let Some((twin, _)) = earlier.find(|one| one.0 == *name || one.1.is_same_as(target)) {
            return Err(refuse(format!("mirror {twin} has the same name or location"))
                .with_remedy("remove one of them"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use postrider_settings::from_toml;

    use super::*;
    use crate::WalConfig;

    #[test]
    fn the_single_keys_and_the_table_add_up() {
        let text = "mirror_file = 'a'\nmirror_url = 'host=a'
            mirrors = { b = './b', c = '/x=y@z', d = 'postgres://u@d/d', e = '../e' }";
        let config: WalConfig = from_toml(text).expect("valid");
        config.check("outbox").expect("valid");
        let describe = |(name, target)| match target {
            MirrorTarget::File(path) => format!("{name} {}", path.display()),
            MirrorTarget::Database(_) => format!("{name} database"),
        };
        let all: Vec<_> = config.list_mirrors().into_iter().map(describe).collect();
        assert_eq!(all[1..], ["mirror_url database", "b b", "c /x=y@z", "d database", "e ../e"]);
    }

    #[test]
    fn a_wrong_mirror_is_refused_by_name_and_without_its_secret() {
        for (table, says) in [
            ("a = 's3://key:hunter2@bucket/x'", "a: object storage is not supported yet"),
            ("a = 'https://x.blob.core.windows.net/c?sig=hunter2'", "a: object storage"),
            ("a = 'postgres:/u:hunter2@h/d'", "a path that begins with / or ./"),
            ("a = 'hunter2.json'", "a path that begins with / or ./"),
            ("a = '/'", "a: the path has no file name"),
            ("'u:hunter2@h' = './a'", "a name is not valid"),
            ("a = './x', b = './/x'", "b: mirror a has the same name or location"),
            ("a = 'host=hunter2', b = 'host=hunter2'", "b: mirror a has the same"),
        ] {
            let config: WalConfig = from_toml(&format!("mirrors = {{ {table} }}")).expect("TOML");
            let text = config.check("outbox").expect_err(table).chain();
            assert!(text.starts_with("mirrors: ") && text.contains(says), "{text}");
            assert!(!text.contains("hunter2"), "{text}");
        }
    }
}
