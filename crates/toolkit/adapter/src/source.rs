//! What a route, the commands, the doctor and the probe ask of a kind of source.
//!
//! Invariant: only asynchronous methods connect.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{Clock, Code, Error, GroupName, Notice, Result, StartFrom, codes};
use postrider_settings::Section;

use crate::checklist::{Checklist, Finding};
use crate::endpoint::TlsEndpoint;
use crate::fleet::{Location, ServerAdministration, WorkFinder};
use crate::kind::Adapter;
use crate::member_rows::MemberRows;
use crate::migration::Migration;
use crate::opened::{OpenSource, Opening};
use crate::probe::{ProbeRequest, ScratchSettings, Writer};
use crate::tables::TablePlan;

const NO_PROBE: &str = "the probe does not support this kind of source";
const NO_QUERY: &str = "this kind of database cannot list members; use a control database of kind \
    \"postgres-feed\", \"mysql\" or \"sqlite\", or a folder";

/// What `doctor` asks a source to examine.
#[derive(Clone, Copy)]
pub struct Examination<'a> {
    /// Its settings.
    pub section: &'a Section,
    /// Transactions that are open for longer are reported.
    pub max_transaction_age: Duration,
    /// This host's clock.
    pub clock: &'a dyn Clock,
}

/// A kind of `[source]`.
#[async_trait]
pub trait SourceAdapter: Adapter {
    /// Names the source for messages, without secrets.
    fn describe(&self, section: &Section) -> String;

    /// Applies the source's own rules. An error names the key.
    fn check(&self, section: &Section) -> Result<()>;

    /// Returns the weak settings that only this kind can recognise. Each text starts with its key.
    fn list_weak_settings(&self, _section: &Section) -> Vec<Notice> {
        Vec::new()
    }

    /// Checks a sink's `from`, which is `None` if the file leaves it out.
    fn check_start(&self, _from: Option<&StartFrom>) -> Result<(), &'static str> {
        Ok(())
    }

    /// Checks that `[serve]` can show this source's events, and keep cursors if a reader asks.
    fn check_serve(&self, _section: &Section, _keeps_cursors: bool) -> Result<(), &'static str> {
        Ok(())
    }

    /// Returns whether it keeps its events, so that they can be counted and read again.
    fn has_outbox(&self) -> bool {
        true
    }

    /// Says what harm a consumer does that no configuration has.
    fn describe_stray(&self, pending: u64) -> (&'static Code, String) {
        let text = format!("its checkpoint keeps events from being pruned ({pending} pending)");
        (codes::CONSUMER_STRAY, text)
    }

    /// Returns what `init` would do for the tables, if this kind reads tables. Changes nothing.
    async fn plan_tables(&self, _: &Section) -> Result<Option<TablePlan>> {
        Ok(None)
    }

    /// Returns the SQL that `init` would run, without that of `plan_tables`.
    fn format_schema_sql(&self, section: &Section) -> Result<String>;

    /// Returns that SQL from a given version, in a form that is safe in another tool's transaction.
    fn format_migration(&self, section: &Section, _: Migration<'_>) -> Result<String> {
        self.format_schema_sql(section)
    }

    /// Returns the script that creates only the inbox. Not public API.
    #[doc(hidden)]
    fn format_inbox_script(&self, _section: &Section) -> Result<String> {
        Err(postrider_core::Error::unsupported(
            "this kind of source has no script for an inbox; name your database with --database",
        ))
    }

    /// Rewrites a script for drivers, if it has lines that only the database's own client
    /// understands. Not public API.
    #[doc(hidden)]
    fn rewrite_for_drivers(&self, _script: &str) -> Option<String> {
        None
    }

    /// Returns how `init --remove` removes the outbox. An error says how to do it by hand.
    fn prepare_removal(&self, section: &Section) -> Result<Box<dyn Remover>>;

    /// Connects, and checks or migrates the tables.
    async fn open(&self, opening: Opening<'_>) -> Result<OpenSource>;

    /// Returns where the outbox is; `None` if this kind cannot tell, or the settings are wrong.
    fn locate(&self, _: &Section) -> Option<Location> {
        None
    }

    /// Returns the keys whose default is lower for a fleet's member, with their values.
    fn list_member_defaults(&self) -> &'static [(&'static str, i64)] {
        &[]
    }

    /// Returns the most connections that a relay with so many sinks keeps open.
    fn count_connections(&self, section: &Section, _sinks: usize) -> usize {
        section.find("connections").unwrap_or(1)
    }

    /// Returns how to check a sleeping member for work; `None` if it must stay awake.
    fn prepare_sleep(&self, _: &Section) -> Result<Option<Arc<dyn WorkFinder>>> {
        Ok(None)
    }

    /// Returns what commands can do for the members on its server, if anything.
    #[doc(hidden)]
    fn administration(&self) -> Option<&'static dyn ServerAdministration> {
        None
    }

    /// Checks that a database of this kind can answer [`query_members`](Self::query_members).
    fn check_member_query(&self) -> Result<(), &'static str> {
        Err(NO_QUERY)
    }

    /// Runs one read-only statement on a short connection, within a time limit. The database needs
    /// no outbox.
    async fn query_members(&self, _: &Section, _sql: &str) -> Result<MemberRows> {
        Err(Error::unsupported(NO_QUERY))
    }

    /// Runs the checks of `doctor` that only this kind has. Returns whether it can be opened.
    async fn examine(&self, _: Examination<'_>, _: &mut Checklist) -> bool {
        true
    }

    /// Runs those of its checks that need the leases of the relays' group.
    async fn examine_group(&self, _: &OpenSource, _: &GroupName, _: &mut Checklist) -> Result<()> {
        Ok(())
    }

    /// Returns the servers whose certificates `doctor` can fetch.
    fn list_tls_endpoints(&self, _section: &Section) -> Vec<TlsEndpoint> {
        Vec::new()
    }

    /// Returns the database's file, if it is one.
    fn find_file(&self, _: &Section) -> Option<PathBuf> {
        None
    }

    /// Returns what `init` would do about the doctor's findings, if that is safe without a review.
    fn describe_safe_init(&self, _: &Checklist) -> Option<&'static str> {
        None
    }

    /// Prepares a program that has started no thread yet; it may start the program again. `table`
    /// is `[source]` as written, or `None` if that can't be read ahead and may be of any kind.
    fn prepare_process(&self, _table: Option<&toml::Table>) -> Result<()> {
        Ok(())
    }

    /// Plans the probe's outbox. An error says which flags this kind needs.
    fn plan_probe(&self, _: &Section, _: &ProbeRequest<'_>) -> Result<ScratchSettings> {
        Err(Error::unsupported(NO_PROBE))
    }

    /// Returns why creating the probe's outbox would harm this database, if it would.
    async fn find_probe_harm(&self, _: &Section) -> Result<Option<Finding>> {
        Ok(None)
    }

    /// Explains an error of creating the probe's outbox, where the usual remedy would mislead.
    fn explain_probe_refusal(&self, _: &Error) -> Option<Finding> {
        None
    }

    /// Connects to the probe's outbox. The writer shares no connection with a relay.
    async fn open_writer(&self, _: &Section) -> Result<Writer> {
        Err(Error::unsupported(NO_PROBE))
    }

    /// Removes the outbox of the probe called `name` from its server, as far as it exists.
    async fn remove_probe(&self, _: &Section, _name: &str) -> Result<()> {
        Ok(())
    }
}

/// Removes an outbox and Postrider's other tables.
#[async_trait]
pub trait Remover: Send + Sync {
    /// Returns the SQL for review.
    fn format_sql(&self) -> String;

    /// Returns whether the outbox exists, in whatever version.
    async fn is_installed(&self) -> Result<bool>;

    /// Returns a number that changes when an append commits. The outbox must exist.
    async fn read_mark(&self) -> Result<i64>;

    /// Removes all of it or nothing. Returns a warning for each thing that is left and can do harm.
    /// Refuses if the outbox, once it is locked, no longer has this `mark`.
    async fn remove(&self, mark: Option<i64>) -> Result<Vec<String>>;
}
