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

fn refuse_member_query() -> Error {
    Error::unsupported("this kind of database cannot list members").with_remedy(
        "use a control database of kind \"postgres-feed\", \"mysql\" or \"sqlite\", or a folder",
    )
}

/// What `doctor` asks a source to examine.
#[derive(Clone, Copy)]
pub struct Examination<'a> {
    /// The source's settings.
    pub section: &'a Section,
    /// Transactions that are open for longer are reported.
    pub max_transaction_age: Duration,
    /// This host's clock.
    pub clock: &'a dyn Clock,
}

/// A kind of `[source]`.
///
/// The methods stand in six groups. Every kind implements the five required methods. All other
/// methods have defaults.
///
/// | group | required | override the defaults when |
/// |---|---|---|
/// | settings | `describe`, `check` | the kind has weak settings, or limits `from` or `[serve]` |
/// | opening | `open` | the kind keeps no outbox, or must prepare the process |
/// | migrations | `format_schema_sql`, `prepare_removal` | it has upgrades, or captures tables |
/// | fleets | – | members share servers, can sleep, or are listed by a query |
/// | doctor | – | the kind has checks of its own, uses TLS, or is a file |
/// | probe | – | it supports `postrider probe`: at least `plan_probe` and `open_writer` |
#[async_trait]
pub trait SourceAdapter: Adapter {
    // --- Settings ---

    /// Names the source for messages, without secrets.
    fn describe(&self, section: &Section) -> String;

    /// Checks that the source's settings fit together. An error names the wrong setting with
    /// `Error::with_key`. A setting in a list of TOML tables has a path, such as `table[2].name`.
    fn check(&self, section: &Section) -> Result<()>;

    /// Returns a notice for each setting of this kind that is allowed but unsafe, such as a URL
    /// that accepts any certificate. Each notice starts with the setting's name.
    fn list_weak_settings(&self, _section: &Section) -> Vec<Notice> {
        Vec::new()
    }

    /// Checks that this source can start a sink where the sink's setting `from` says. `from` is
    /// `None` if the file leaves it out.
    fn check_start(&self, _from: Option<&StartFrom>) -> Result<()> {
        Ok(())
    }

    /// Checks that `[serve]` can serve this source's events.
    fn check_serve(&self, _section: &Section) -> Result<()> {
        Ok(())
    }

    /// Returns the settings of `[relay]` that have another default for this kind, each with that
    /// default.
    fn list_relay_defaults(&self) -> &'static [(&'static str, &'static str)] {
        &[]
    }

    // --- Opening ---

    /// Connects, and checks or migrates the tables.
    async fn open(&self, opening: Opening<'_>) -> Result<OpenSource>;

    /// Prepares the process before it starts any thread, and may execute the program again.
    ///
    /// `table` is `[source]` as written. It is `None` if the file cannot be read ahead, as with a
    /// pipe; the source may then be of any kind.
    fn prepare_process(&self, _table: Option<&toml::Table>) -> Result<()> {
        Ok(())
    }

    /// Returns whether the source keeps its events in an outbox, where they can be counted and read
    /// again.
    fn has_outbox(&self) -> bool {
        true
    }

    /// Describes the harm done by a consumer that has a checkpoint but is not in the configuration:
    /// by default, it keeps events from being pruned. `pending` counts that consumer's pending
    /// events.
    fn describe_stray(&self, pending: u64) -> (&'static Code, String) {
        let text = format!("its checkpoint keeps events from being pruned ({pending} pending)");
        (codes::CONSUMER_STRAY, text)
    }

    // --- Migrations ---

    /// Returns the SQL that `init` would run, without the statements of
    /// [`plan_tables`](Self::plan_tables).
    fn format_schema_sql(&self, section: &Section) -> Result<String>;

    /// Returns the [`Remover`] for `init --remove`. If this kind has none, the error says how to
    /// remove the outbox by hand.
    fn prepare_removal(&self, section: &Section) -> Result<Box<dyn Remover>>;

    /// Returns the SQL that upgrades the schema from a given version, in a form that is safe within
    /// a migration tool's transaction.
    fn format_migration(&self, section: &Section, _: Migration<'_>) -> Result<String> {
        self.format_schema_sql(section)
    }

    /// Returns what `init` would do to capture the configured tables, if this kind reads the
    /// changes of tables. Changes nothing.
    async fn plan_tables(&self, _: &Section) -> Result<Option<TablePlan>> {
        Ok(None)
    }

    /// Returns the script that creates only the inbox.
    fn format_inbox_script(&self, _section: &Section) -> Result<String> {
        let error = Error::unsupported("this kind of source has no script for an inbox");
        Err(error.with_remedy("name your database with --database"))
    }

    /// Returns the script that creates only the outbox and what its relay needs, or `None` if this
    /// kind has no such script. `is_plain` asks for the form that is meant for a review.
    fn format_outbox_script(&self, _section: &Section, _is_plain: bool) -> Option<Result<String>> {
        None
    }

    /// Creates or upgrades the tables, and returns a sentence for each change. With
    /// `is_outbox_only`, a new installation gets only the outbox; otherwise such an installation
    /// gets the features that it lacks. A kind with one size leaves this to `open`.
    async fn install(&self, _section: &Section, _is_outbox_only: bool) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Rewrites a script so that a database driver can run it. Returns `None` if this kind's
    /// scripts have no lines that only the database's own client understands.
    fn rewrite_for_drivers(&self, _script: &str) -> Option<String> {
        None
    }

    // --- Fleets ---

    /// Returns where the outbox is. Returns `None` if this kind cannot tell, or the settings are
    /// wrong.
    fn locate(&self, _: &Section) -> Option<Location> {
        None
    }

    /// Returns the settings whose default is lower for a fleet's member than for a single route,
    /// each with the member's default.
    fn list_member_defaults(&self) -> &'static [(&'static str, i64)] {
        &[]
    }

    /// Returns the maximum number of connections that a relay with this number of sinks keeps open.
    fn count_connections(&self, section: &Section, _sinks: usize) -> usize {
        section.find("connections").unwrap_or(1)
    }

    /// Returns the [`WorkFinder`] that checks a fleet's member for new events while its relay is
    /// stopped (asleep). With `None`, the member's relay always runs.
    fn prepare_sleep(&self, _: &Section) -> Result<Option<Arc<dyn WorkFinder>>> {
        Ok(None)
    }

    /// Returns the operations on the whole database server, if this kind has them.
    fn administration(&self) -> Option<&'static dyn ServerAdministration> {
        None
    }

    /// Checks that a database of this kind can answer [`query_members`](Self::query_members).
    fn check_member_query(&self) -> Result<()> {
        Err(refuse_member_query())
    }

    /// Runs the query that lists a fleet's members: read-only, on a short-lived connection and with
    /// a timeout. The database needs no outbox.
    async fn query_members(&self, _: &Section, _sql: &str) -> Result<MemberRows> {
        Err(refuse_member_query())
    }

    // --- Doctor ---

    /// Runs the checks of `doctor` that only this kind has. Returns whether the doctor may go on
    /// and open the source.
    async fn examine(&self, _: Examination<'_>, _: &mut Checklist) -> bool {
        true
    }

    /// Runs this kind's checks of `doctor` that need the leases of the relays' group.
    async fn examine_group(&self, _: &OpenSource, _: &GroupName, _: &mut Checklist) -> Result<()> {
        Ok(())
    }

    /// Returns the servers whose certificates `doctor` can fetch.
    fn list_tls_endpoints(&self, _section: &Section) -> Vec<TlsEndpoint> {
        Vec::new()
    }

    /// Returns the path of the database, if the database is a file.
    fn find_file(&self, _: &Section) -> Option<PathBuf> {
        None
    }

    /// Describes what `init` would do about the doctor's findings, such as creating a missing
    /// publication. Returns `None` unless that is safe enough for `doctor --fix` to do it.
    fn describe_safe_init(&self, _: &Checklist) -> Option<&'static str> {
        None
    }

    // --- Probe ---

    /// Plans the probe's outbox. An error says which flags this kind needs.
    fn plan_probe(&self, _: &Section, _: &ProbeRequest<'_>) -> Result<ScratchSettings> {
        Err(Error::unsupported(NO_PROBE))
    }

    /// Connects to the probe's outbox. The writer shares no connection with a relay.
    async fn open_writer(&self, _: &Section) -> Result<Writer> {
        Err(Error::unsupported(NO_PROBE))
    }

    /// Removes whatever exists of the outbox of the probe called `name`.
    async fn remove_probe(&self, _: &Section, _name: &str) -> Result<()> {
        Ok(())
    }

    /// Returns why creating the probe's outbox would harm this database, if it would. For example,
    /// a publication `FOR ALL TABLES` would include the probe's tables and break its subscribers.
    async fn find_probe_harm(&self, _: &Section) -> Result<Option<Finding>> {
        Ok(None)
    }

    /// Explains an error from creating the probe's outbox, if the error's usual remedy would
    /// mislead.
    fn explain_probe_refusal(&self, _: &Error) -> Option<Finding> {
        None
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

    /// Removes all of Postrider's tables, or none. Returns a warning for each object that remains
    /// and can do harm.
    ///
    /// `mark` is an earlier result of [`read_mark`](Self::read_mark). The call fails if that number
    /// has changed by the time the outbox is locked.
    async fn remove(&self, mark: Option<i64>) -> Result<Vec<String>>;
}
