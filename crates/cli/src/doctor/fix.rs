//! The remedies that `doctor --fix` applies.
//!
//! What lives here: the few that delete nothing, lock nothing and change no server's setting. What
//! does not: asking first (`commands/doctor.rs`).
//! Invariant: a fix is built from the configuration, never from the text of a finding.

use std::fmt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;

use anyhow::Result;
use postrider_core::SchemaOnOpen;
use postrider_settings::{Section, Value};

use crate::checks::sheet::{Outcome, Sheet, run_bounded};
use crate::config::Config;
use crate::file_modes::describe_if_public;

/// One safe change.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fix {
    /// Only the last part of a path: more that is missing points to a typo or a missing mount.
    CreateFolder(PathBuf),
    /// Of a secret that this user owns. Other programs may need the database and the events.
    RestrictFile(PathBuf),
    CreatePublication,
}

impl fmt::Display for Fix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CreateFolder(path) => write!(f, "create the folder {path:?}"),
            Self::RestrictFile(path) => write!(f, "deny other users the secret in {path:?}"),
            Self::CreatePublication => f.write_str("create the publication, as init does"),
        }
    }
}

fn list_secret_files(section: &Section) -> Vec<PathBuf> {
    let secrets = section.list_values().flat_map(|(_, value)| match value {
        Value::Secret(secret) => vec![secret],
        Value::List(secrets) => secrets,
        Value::Table(rows) => rows.into_iter().map(|(_, secret)| secret).collect(),
        _ => Vec::new(),
    });
    let files = secrets.filter_map(|secret| secret.file().map(PathBuf::from));
    files.chain(section.find::<PathBuf>("client_key_file")).collect()
}

/// Returns the safe changes for what the examination has found.
pub(crate) fn list_fixes(config: &Config, sheets: &[Sheet]) -> Vec<Fix> {
    let is_found = |sheet: &Sheet, id: &str| {
        sheet
            .list_outcomes()
            .any(|(check, one)| check.id == id && matches!(one, Outcome::Found(..)))
    };
    let is_anywhere = |id| sheets.iter().any(|sheet| is_found(sheet, id));
    let mut fixes = Vec::new();
    for sink in &config.sinks {
        let subject = format!("sink {}", sink.options.name);
        let mut own = sheets.iter().filter(|sheet| sheet.subject == subject);
        let path = sink.chosen.section.find::<PathBuf>("path");
        let folder =
            path.and_then(|path| Some(std::path::absolute(path).ok()?.parent()?.to_owned()));
        let folder =
            folder.filter(|one| !one.exists() && one.parent().is_some_and(|up| up.is_dir()));
        if own.any(|sheet| is_found(sheet, "file.folder")) {
            fixes.extend(folder.map(Fix::CreateFolder));
        }
    }
    if is_anywhere("config.file-mode") {
        let sinks = config.sinks.iter().map(|sink| &sink.chosen.section);
        let sections = sinks.chain(&config.fixed).chain([&config.source.section]);
        let user = rustix::process::geteuid().as_raw();
        let is_own = |path: &PathBuf| path.metadata().is_ok_and(|facts| facts.uid() == user);
        let files = sections.flat_map(list_secret_files).filter(is_own);
        fixes
            .extend(files.filter(|path| describe_if_public(path).is_some()).map(Fix::RestrictFile));
    }
    // The doctor looks at the publication only if the schema is current, so none is upgraded.
    fixes.extend(is_anywhere("publication.missing").then_some(Fix::CreatePublication));
    fixes.sort();
    fixes.dedup();
    fixes
}

impl Fix {
    /// Makes the change.
    pub(crate) async fn apply(&self, config: &Config) -> Result<()> {
        match self {
            Self::CreateFolder(path) => std::fs::create_dir(path)?,
            Self::RestrictFile(path) => {
                let mode = path.metadata()?.mode() & 0o7770;
                std::fs::set_permissions(path, PermissionsExt::from_mode(mode))?;
            }
            Self::CreatePublication => {
                let source = &config.source;
                run_bounded(source.adapter.open(&source.section, SchemaOnOpen::Migrate)).await?;
            }
        }
        Ok(())
    }
}
