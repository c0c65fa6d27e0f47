//! The source kind `sqlite`.
//!
//! Invariant: only `init` creates a missing database.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use postrider_adapter::text::escape;
use postrider_adapter::{
    AbortReason, Advice, Checklist, CodeGroups, Declare, Examination, FileContent, Finding,
    Location, MemberRows, Migration, OpenSource, Opening, ProbeRequest, Remover, ScratchSettings,
    SourceAdapter, WorkFinder, Writer, describe_if_public, examine_file, run_bounded, wrap_raise,
    wrap_writer,
};
use postrider_core::{Error, Notice, PollInterval, Result, SchemaOnOpen};
use postrider_settings::{Section, Settings};

use crate::append::append_at;
use crate::connections::{open_existing, run_blocking};
use crate::member_query::query_members;
use crate::script::{INBOX, format_script};
use crate::sleep::FileWorkFinder;
use crate::{
    SCHEMA_VERSION, SqliteConfig, SqliteStore, Synchronous, codes, removal_sql, schema_sql,
    sqlite_error,
};

/// Reads the settings, and turns `url` into a path.
fn read_config(section: &Section) -> Result<SqliteConfig> {
    let config = SqliteConfig::read(section);
    let url = config.path.to_string_lossy();
    let path = url.strip_prefix("sqlite://").or(url.strip_prefix("sqlite:")).unwrap_or(&url);
    // Another database's address may hold a password, so no error repeats it.
    let refuse = |problem: &'static str| Error::permanent(problem).with_key("url");
    if (url.contains("://") && !url.starts_with("sqlite://")) || has_login(path) {
        return Err(refuse("url: is not a SQLite address").with_remedy(
            "use a path or sqlite:PATH; for another database, set `kind` in the configuration file",
        ));
    }
    if url.ends_with(":memory:") {
        let error = refuse("url: other processes cannot read an in-memory database");
        return Err(error.with_remedy("use a file"));
    }
    let path = if is_uri(path) { PathBuf::from(path) } else { section.folder.join(path) };
    Ok(config.path(path))
}

/// Returns whether a text is a connection string of .NET, libpq or Go that has a secret. If it were
/// taken for a file's name, messages would show that secret.
fn has_login(path: &str) -> bool {
    let text = path.to_ascii_lowercase().replace(' ', "");
    let signs = ["password=", "pwd=", "accountkey=", "@tcp(", "@unix("];
    !is_uri(path) && signs.iter().any(|sign| text.contains(sign))
}

/// Returns whether SQLite reads this name as a URI with options.
fn is_uri(path: &str) -> bool {
    path.starts_with("file:")
}

fn is_missing(path: &Path) -> bool {
    !is_uri(&path.to_string_lossy()) && !path.exists()
}

/// An outbox in a SQLite file.
pub struct SqliteKind;

impl Declare for SqliteKind {
    type Settings = SqliteConfig;
    const CODES: CodeGroups = &[codes::SQLITE, codes::SOURCES];
}

#[async_trait]
impl SourceAdapter for SqliteKind {
    /// Every writer waits for a batch's transaction, which should take as long as an append.
    fn list_relay_defaults(&self) -> &'static [(&'static str, &'static str)] {
        &[("prune_batch", "50")]
    }

    fn describe(&self, section: &Section) -> String {
        let path = read_config(section).map(|config| config.path).unwrap_or_default();
        let path = path.to_string_lossy();
        // A URI's options may hold a key or password for another driver.
        let name = match path.split_once('?') {
            Some((name, _)) if is_uri(name) => name,
            _ => &*path,
        };
        format!("sqlite {}", escape(name))
    }

    fn check(&self, section: &Section) -> Result<()> {
        read_config(section)?.check()
    }

    fn list_weak_settings(&self, section: &Section) -> Vec<Notice> {
        let Ok(config) = read_config(section) else { return Vec::new() };
        // Check the `-wal` file too: it has the newest events, and keeps its old mode while it is
        // open.
        let mut log = config.path.clone().into_os_string();
        log.push("-wal");
        let files = [config.path, log.into()];
        let found = files.iter().filter_map(|path| describe_if_public(path));
        found.map(|notice| notice.prefixed("url: ")).collect()
    }

    fn format_schema_sql(&self, _section: &Section) -> Result<String> {
        Ok(schema_sql())
    }

    fn format_migration(&self, _section: &Section, migration: Migration<'_>) -> Result<String> {
        let heading = migration.format_heading("SQLite", SCHEMA_VERSION)?;
        Ok(heading + &format_script(migration.from.into()))
    }

    fn format_inbox_script(&self, _section: &Section) -> Result<String> {
        Ok(format!(
            "-- Postrider's inbox on SQLite. A later `postrider init` keeps its rows.\n{INBOX}"
        ))
    }

    fn prepare_removal(&self, section: &Section) -> Result<Box<dyn Remover>> {
        Ok(Box::new(read_config(section)?.on_open(SchemaOnOpen::Require)))
    }

    fn locate(&self, section: &Section) -> Option<Location> {
        let path = read_config(section).ok()?.path;
        // Resolve symbolic links, because the `-wal` file lies beside a link's target.
        let path = path.canonicalize().or_else(|_| std::path::absolute(&path)).ok()?;
        // Resolve the folder too, so that a missing file has the same location once it is created.
        let folder = path.parent().and_then(|folder| folder.canonicalize().ok());
        let real = folder.zip(path.file_name()).map(|(folder, name)| folder.join(name));
        let path = real.unwrap_or(path);
        let database = path.to_string_lossy().into_owned();
        Some(Location { server: "files".to_owned(), database, outbox: String::new() })
    }

    fn list_member_defaults(&self) -> &'static [(&'static str, i64)] {
        &[("readers", 1)]
    }

    fn count_connections(&self, section: &Section, _sinks: usize) -> usize {
        // Besides the readers, one connection writes and one polls for commits.
        SqliteConfig::read(section).readers + 2
    }

    fn prepare_sleep(&self, section: &Section) -> Result<Option<Arc<dyn WorkFinder>>> {
        Ok(Some(Arc::new(FileWorkFinder(read_config(section)?))))
    }

    fn check_member_query(&self) -> Result<()> {
        Ok(())
    }

    async fn query_members(&self, section: &Section, sql: &str) -> Result<MemberRows> {
        let config = read_config(section)?;
        let sql = sql.to_owned();
        run_blocking(move || query_members(&config, &sql)).await
    }

    async fn open(&self, opening: Opening<'_>) -> Result<OpenSource> {
        let config = read_config(opening.section)?.on_open(opening.schema);
        if opening.schema == SchemaOnOpen::Require && is_missing(&config.path) {
            let error = Error::permanent("there is no such file").with_code(codes::SOURCE_SCHEMA);
            return Err(error.with_remedy("run postrider init, or correct the path"));
        }
        let store = SqliteStore::open(config).await?;
        // The file does not show whether applications follow these rules, so the notice can never
        // be cleared. Only `init` gives it.
        let note = (opening.schema == SchemaOnOpen::Migrate).then(|| {
            codes::SQLITE_APPLICATIONS.notice(
                "every program that opens this file needs SQLite 3.37 or later, and must begin \
                 each transaction that writes with BEGIN IMMEDIATE",
            )
        });
        let advise = move |_, _| {
            let weaker = Vec::from_iter(note.clone());
            std::future::ready(Ok(Advice { weaker, ..Advice::default() }))
        };
        let raise = wrap_raise(&store, |store, to| async move { store.raise_partitions(to).await });
        let poll = PollInterval::default();
        let opened = OpenSource::from_feed(store, poll, opening, SCHEMA_VERSION, advise);
        Ok(OpenSource { raise, ..opened })
    }

    async fn examine(&self, asked: Examination<'_>, checklist: &mut Checklist) -> bool {
        let Ok(config) = read_config(asked.section) else { return true };
        let finding = (config.synchronous == Synchronous::Normal)
            .then(|| Finding::new("synchronous is \"normal\"", "set synchronous = \"full\""));
        checklist.record(codes::FILE_SYNC, finding);
        if is_uri(&config.path.to_string_lossy()) {
            checklist.skip(codes::FILE_FOLDER, "url is a SQLite URI, so no file was checked");
        } else if !examine_file(checklist, config.path.clone(), FileContent::Database).await {
            return false;
        }
        examine_journal(checklist, config.path).await
    }

    fn find_file(&self, section: &Section) -> Option<PathBuf> {
        Some(read_config(section).ok()?.path)
    }

    fn plan_probe(&self, section: &Section, probe: &ProbeRequest<'_>) -> Result<ScratchSettings> {
        ScratchSettings::next_to_file(&read_config(section)?.path, "url", probe.name)
    }

    async fn open_writer(&self, section: &Section) -> Result<Writer> {
        let store = SqliteStore::open(read_config(section)?).await?;
        Ok(wrap_writer(store, |store, events, ending| async move {
            let now_ms = store.inner.clock.wall_ms();
            let done = store.transaction(move |tx| {
                append_at(tx, &events, now_ms)?;
                AbortReason::end(ending)
            });
            AbortReason::ignore_intended(done.await)
        }))
    }
}

#[async_trait]
impl Remover for SqliteConfig {
    fn format_sql(&self) -> String {
        format!("BEGIN IMMEDIATE;\n{}COMMIT;\n", removal_sql())
    }

    async fn is_installed(&self) -> Result<bool> {
        if is_missing(&self.path) {
            return Ok(false);
        }
        let found = open_existing(&self.path)
            .and_then(|connection| connection.table_exists(None, "postrider_migration"));
        found.map_err(|cause| sqlite_error("look for the outbox", cause))
    }

    async fn read_mark(&self) -> Result<i64> {
        SqliteStore::open(self.clone()).await?.read_last_seq().await
    }

    async fn remove(&self, last_seq: Option<i64>) -> Result<Vec<String>> {
        if self.is_installed().await? {
            SqliteStore::open(self.clone()).await?.remove(last_seq).await?;
        }
        Ok(Vec::new())
    }
}

/// Returns whether the store can open the database without changing its journal mode.
async fn examine_journal(checklist: &mut Checklist, path: PathBuf) -> bool {
    let read = run_blocking(move || match read_journal_mode(&path) {
        Err(cause) if cause.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseBusy) => {
            Err(sqlite_error("read the journal mode", cause))
        }
        read => Ok(read.ok()),
    });
    let mode = match run_bounded(read).await {
        Ok(Some(mode)) => mode,
        // Opening the store will fail for the same reason, with a better message.
        Ok(None) => return true,
        Err(error) => {
            checklist.record_error(codes::SOURCE_OPEN, &error);
            return false;
        }
    };
    let found = format!("the journal mode is {mode}");
    checklist.record(
        codes::SQLITE_JOURNAL,
        (mode != "wal").then(|| Finding::new(found, "run postrider init")),
    );
    mode == "wal"
}

fn read_journal_mode(path: &Path) -> rusqlite::Result<String> {
    open_existing(path)?.pragma_query_value(None, "journal_mode", |row| row.get(0))
}

#[cfg(test)]
mod tests {
    use postrider_core::Secret;
    use postrider_settings::Place;

    use super::*;

    fn build_section(url: &str) -> Section {
        let key = SqliteConfig::keys().into_iter().find(|key| key.name == "url").unwrap();
        let mut section = Section::default();
        section.set(key, Secret::new(url), Place::START).unwrap();
        section
    }

    #[test]
    fn a_connection_string_with_a_secret_is_not_taken_for_a_path() {
        for url in [
            "Server=db;User ID=a;Password = hunter2",
            "host=db password=hunter2",
            "AccountKey=hunter2",
            "a:hunter2@tcp(db)/shop",
        ] {
            let refusal = SqliteKind.check(&build_section(url)).unwrap_err();
            assert_eq!(refusal.key(), Some("url"));
            assert!(!refusal.chain().contains("hunter2"), "{url}");
        }
    }

    #[test]
    fn a_uri_is_described_without_its_options() {
        let section = build_section("sqlite:file:app.db?password=hunter2");
        assert_eq!(SqliteKind.describe(&section), "sqlite file:app.db");
    }
}
