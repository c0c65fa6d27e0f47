//! What `postrider probe` needs of an adapter: a scratch outbox or destination, and a writer.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use postrider_core::{Error, NewEvent, Record, Result, Sink};

/// The start of every probe's name. Eight hexadecimal digits follow.
pub const PROBE_PREFIX: &str = "pr_probe_";

/// The start of the name of a demo's schema or database.
pub const DEMO_PREFIX: &str = "pr_demo_";

/// The edits that point a `[source]` or `[[sink]]` section of the user's configuration at the
/// temporary outbox or destination of `postrider probe`.
#[derive(Default)]
pub struct ScratchSettings {
    /// The settings that get another value, each with that value.
    pub set: Vec<(&'static str, toml::Value)>,
    /// The settings that are removed from the section.
    pub unset: &'static [&'static str],
    /// A folder that the probe creates and removes.
    pub folder: Option<PathBuf>,
    /// What the probe can't remove, and what to do about it.
    pub remains: Option<String>,
}

impl ScratchSettings {
    /// Creates edits that give the settings in `set` new texts, and remove the settings in `unset`.
    pub fn new(set: &[(&'static str, &str)], unset: &'static [&'static str]) -> Self {
        let set = set.iter().map(|(key, text)| (*key, (*text).into())).collect();
        Self { set, unset, ..Self::default() }
    }

    /// Adds a note for the probe's report that the destination `to` still holds the test events.
    /// The note does not advise deleting the destination, because a sink's name template such as
    /// `{topic}` may send real events there too.
    #[must_use]
    pub fn remaining_in(self, kind: &str, to: &str) -> Self {
        let remains = Some(format!("{kind} destination {to:?} still holds the test events"));
        Self { remains, ..self }
    }

    /// Points the setting `key` at a file in a new folder called `name`. That folder lies beside
    /// the file `real`, so that the probe uses the same disk.
    pub fn next_to_file(real: &std::path::Path, key: &'static str, name: &str) -> Result<Self> {
        let real = std::path::absolute(real).map_err(|cause| {
            Error::permanent(format!("resolve the path {real:?}")).with_source(cause)
        })?;
        let folder = real.with_file_name(name);
        let set = vec![(key, folder.join("events").to_string_lossy().as_ref().into())];
        Ok(Self { set, folder: Some(folder), ..Self::default() })
    }
}

/// How a transaction ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionEnd {
    /// The transaction commits.
    Commit,
    /// The transaction appends its events, and then rolls back.
    Rollback,
}

/// Appends events of one key in one transaction, as an application does.
pub type Writer =
    Box<dyn Fn(Vec<NewEvent>, TransactionEnd) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// Wraps a function that appends to a store as a [`Writer`].
pub fn wrap_writer<S, F>(store: S, append: fn(S, Vec<NewEvent>, TransactionEnd) -> F) -> Writer
where
    S: Clone + Send + Sync + 'static,
    F: Future<Output = Result<()>> + Send + 'static,
{
    Box::new(move |events, ending| Box::pin(append(store.clone(), events, ending)))
}

/// The reason why a transaction did not commit: an error, or an intended rollback.
pub struct AbortReason(Option<Error>);

impl From<Error> for AbortReason {
    fn from(error: Error) -> Self {
        Self(Some(error))
    }
}

impl AbortReason {
    /// Returns what a transaction's body must return in order to commit or to roll back.
    pub fn end(ending: TransactionEnd) -> Result<(), Self> {
        if ending == TransactionEnd::Commit { Ok(()) } else { Err(Self(None)) }
    }

    /// Counts an intended rollback as a success.
    pub fn ignore_intended(result: Result<(), Self>) -> Result<()> {
        result.or_else(|Self(error)| error.map_or(Ok(()), Err))
    }
}

/// The result of testing one thing that an adapter assumes about its hosted service, with a
/// sentence of evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    /// The assumption holds.
    AsAssumed(String),
    /// The assumption does not hold.
    Otherwise(String),
    /// The assumption was tested, but the result proves nothing.
    Inconclusive(String),
}

/// The name and the flags with which `postrider probe` asks a source for a temporary outbox.
pub struct ProbeRequest<'a> {
    /// The name that the probe gives to everything that it creates.
    pub name: &'a str,
    /// For Cosmos DB, where the probe creates no containers: the existing containers for the events
    /// and for the leases (`--container` and `--lease-container`).
    pub containers: Option<(&'a str, &'a str)>,
    /// Whether this run only cleans up after an earlier probe.
    pub is_removal: bool,
}

/// What `postrider probe` gives a sink's adapter, so that the adapter can test its assumptions
/// about the hosted service.
pub struct Experiment<'a> {
    /// The sink that sends to the probe's test destination. It has passed the check that a relay
    /// runs at its start.
    pub sink: &'a dyn Sink,
    /// Builds a test event whose payload has the given number of bytes.
    pub build_record: &'a (dyn Fn(usize) -> Result<Record> + Sync),
    /// Builds another sink with the same settings, except that the named setting points to a
    /// destination that does not exist.
    pub build_misdirected: &'a (dyn Fn(&str) -> Option<Arc<dyn Sink>> + Sync),
}
