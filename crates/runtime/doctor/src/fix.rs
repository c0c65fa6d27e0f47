//! The remedies that `doctor --fix` applies. They delete nothing, lock nothing and change no
//! setting of a server.
//!
//! Invariant: a fix is built from the configuration, never from the text of a finding.

use std::fmt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use postrider_adapter::{Checklist, describe_if_public, run_bounded};
use postrider_core::{SchemaOnOpen, codes};
use postrider_host::config::Config;
use postrider_settings::{Section, Value};
use rustix::fs::{Mode, OFlags};
use rustix::process::geteuid;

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

/// Returns whether `user` is root and the relay may run as another user. Such a relay could not use
/// a folder or a secret that root has created or restricted.
fn can_relay_user_differ(user: u32, sudo_user: Option<&str>, paths: &[PathBuf]) -> bool {
    let is_foreign = |path: &Path| path.metadata().is_ok_and(|metadata| metadata.uid() != user);
    let paths = paths.iter().filter_map(|path| std::path::absolute(path).ok());
    let mut paths = paths.map(|path| path.ancestors().take(2).any(is_foreign));
    user == 0 && (sudo_user.is_some_and(|name| name != "root") || paths.any(|found| found))
}

/// Removes other users' access to a file that `user` owns. Checks the file again, because the path
/// may have been replaced since the examination.
fn restrict_file(path: &Path, user: u32) -> Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = std::fs::File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let metadata = file.metadata()?;
    ensure!(
        metadata.is_file() && metadata.uid() == user,
        "the path is no longer a regular file that this user owns; run postrider doctor again"
    );
    Ok(file.set_permissions(PermissionsExt::from_mode(metadata.mode() & 0o7770))?)
}

/// Returns the safe changes for what the examination has found.
pub fn list_fixes(config: &Config, checklists: &[Checklist]) -> Vec<Fix> {
    let user = geteuid().as_raw();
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
        let is_own = |path: &PathBuf| {
            path.symlink_metadata().is_ok_and(|file| file.is_file() && file.uid() == user)
        };
        let files = sections.flat_map(list_secret_files).filter(is_own);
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
    if can_relay_user_differ(user, std::env::var("SUDO_USER").ok().as_deref(), &paths) {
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
            Self::RestrictFile(path) => restrict_file(path, geteuid().as_raw())?,
            Self::Init(_) => drop(run_bounded(config.source.open(SchemaOnOpen::Migrate)).await?),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_file_of_this_user_is_restricted() {
        let folder = tempfile::tempdir().expect("a folder");
        let [secret, link] = ["secret", "link"].map(|name| folder.path().join(name));
        std::fs::write(&secret, "").expect("written");
        std::fs::set_permissions(&secret, PermissionsExt::from_mode(0o644)).expect("set");
        std::os::unix::fs::symlink(&secret, &link).expect("linked");
        let read_mode = || secret.metadata().expect("a file").mode() & 0o777;
        let user = geteuid().as_raw();
        restrict_file(&link, user).expect_err("a link");
        restrict_file(&secret, user + 1).expect_err("another owner");
        restrict_file(folder.path(), user).expect_err("a folder");
        assert_eq!(read_mode(), 0o644);
        restrict_file(&secret, user).expect("restricted");
        assert_eq!(read_mode(), 0o640);
    }

    #[test]
    fn root_leaves_files_alone_if_the_relay_may_be_another_user() {
        assert!(can_relay_user_differ(0, Some("ada"), &[]));
        assert!(!can_relay_user_differ(0, None, &["/missing".into()]));
        let folder = tempfile::tempdir().expect("a folder");
        if geteuid().is_root() {
            std::os::unix::fs::chown(folder.path(), Some(1), None).expect("given away");
        }
        let paths = [folder.path().join("postrider.toml")];
        assert!(can_relay_user_differ(0, None, &paths));
        assert!(!can_relay_user_differ(2, Some("ada"), &paths), "sudo -u names the relay's user");
    }
}
