//! The remedies that `doctor --fix` applies. They delete nothing, lock nothing and change no
//! setting of a server.
//!
//! Invariant: a fix is built from the configuration, never from the text of a finding.

use std::fmt;
use std::path::PathBuf;

use anyhow::Result;
use postrider_adapter::{Checklist, describe_if_public, run_bounded};
use postrider_core::{SchemaOnOpen, codes};
use postrider_host::config::Config;
use postrider_settings::{Section, Value};

use crate::platform;

/// One change that `doctor --fix` may make without a review.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fix {
    /// Creates a folder whose parent exists. If more of the path is missing, the cause is probably
    /// a typo or a missing mount.
    CreateFolder(PathBuf),
    /// Removes other users' access to a secret's file that this user owns. Files with a database or
    /// events are left alone, because other programs may need them.
    RestrictFile(PathBuf),
    /// Runs `init`, if the source's adapter says that this is safe. Holds the description of the
    /// change.
    Init(&'static str),
}

impl fmt::Display for Fix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CreateFolder(path) => write!(f, "create the folder {path:?}"),
            Self::RestrictFile(path) => {
                write!(f, "remove other users' access to the secret in {path:?}")
            }
            Self::Init(what) => f.write_str(what),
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
pub fn list_fixes(config: &Config, checklists: &[Checklist]) -> Vec<Fix> {
    let mut fixes = Vec::new();
    for sink in &config.sinks {
        let subject = crate::sink::format_sink_subject(sink);
        let mut own = checklists.iter().filter(|checklist| checklist.subject == subject);
        let path = sink.chosen.section.find::<PathBuf>("path");
        let folder =
            path.and_then(|path| Some(std::path::absolute(path).ok()?.parent()?.to_owned()));
        let folder =
            folder.filter(|one| !one.exists() && one.parent().is_some_and(|up| up.is_dir()));
        if own.any(|checklist| checklist.has_finding(codes::FILE_FOLDER)) {
            fixes.extend(folder.map(Fix::CreateFolder));
        }
    }
    if checklists.iter().any(|checklist| checklist.has_finding(codes::CONFIG_FILE_MODE)) {
        let sinks = config.sinks.iter().map(|sink| &sink.chosen.section);
        let serve = config.serve.iter().flat_map(|serve| &serve.sections);
        let sections = sinks.chain(&config.fixed).chain(serve).chain([&config.source.section]);
        let files = sections.flat_map(list_secret_files).filter(|path| platform::is_own_file(path));
        fixes
            .extend(files.filter(|path| describe_if_public(path).is_some()).map(Fix::RestrictFile));
    }
    let mut paths = vec![config.file.clone()];
    let source = &config.source;
    paths.extend(source.adapter.find_file(&source.section));
    paths.extend(fixes.iter().filter_map(|fix| match fix {
        Fix::CreateFolder(path) | Fix::RestrictFile(path) => Some(path.clone()),
        Fix::Init(_) => None,
    }));
    if platform::is_root_for_another_user(&paths) {
        fixes.clear();
    }
    let safe = checklists.iter().find_map(|checklist| source.adapter.describe_safe_init(checklist));
    fixes.extend(safe.map(Fix::Init));
    fixes.sort();
    fixes.dedup();
    fixes
}

impl Fix {
    /// Makes the change.
    pub async fn apply(&self, config: &Config) -> Result<()> {
        match self {
            Self::CreateFolder(path) => std::fs::create_dir(path)?,
            Self::RestrictFile(path) => platform::restrict_own_file(path)?,
            Self::Init(_) => drop(run_bounded(config.open(SchemaOnOpen::Migrate)).await?),
        }
        Ok(())
    }
}
