//! What `postrider probe` needs of an adapter: a scratch outbox or destination, and a writer.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use postrider_core::{Error, NewEvent, Record, Result, Sink};

/// The start of every probe's name. Eight hexadecimal digits follow. Not public API.
#[doc(hidden)]
pub const PROBE_PREFIX: &str = "pr_probe_";

/// The start of the name of a demo's schema or database. Not public API.
#[doc(hidden)]
pub const DEMO_PREFIX: &str = "pr_demo_";

/// The changes that turn a section of the user's configuration into the probe's section.
#[derive(Default)]
pub struct ScratchSettings {
    /// Keys that get another value.
    pub set: Vec<(&'static str, toml::Value)>,
    /// Keys that are left out.
    pub unset: &'static [&'static str],
    /// A folder that the probe creates and removes.
    pub folder: Option<PathBuf>,
    /// What the probe can't remove, and what to do about it.
    pub remains: Option<String>,
}

impl ScratchSettings {
    /// Creates settings that give the keys in `set` new texts, and leave out the keys in `unset`.
    pub fn new(set: &[(&'static str, &str)], unset: &'static [&'static str]) -> Self {
        let set = set.iter().map(|(key, text)| (*key, (*text).into())).collect();
        Self { set, unset, ..Self::default() }
    }

    /// Notes that the destination `to` keeps the test events. The note does not advise deleting the
    /// destination, because a template may send real events there too.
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

/// The result of testing one assumption, with a sentence of evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    /// The assumption holds.
    AsAssumed(String),
    /// The assumption does not hold.
    Otherwise(String),
    /// The assumption was tested, but the result proves nothing.
    Inconclusive(String),
}

/// What the user asks of a probe's outbox.
pub struct ProbeRequest<'a> {
    /// The name that the probe gives to everything that it creates.
    pub name: &'a str,
    /// Existing containers for the events and for the leases, for a store in which the probe does
    /// not create them.
    pub containers: Option<(&'a str, &'a str)>,
    /// Whether this run only cleans up after an earlier probe.
    pub is_removal: bool,
}

/// What a sink's adapter needs in order to test its own assumptions.
pub struct Experiment<'a> {
    /// The probe's sink. It has passed its start check.
    pub sink: &'a dyn Sink,
    /// Builds a test event whose payload has the given number of bytes.
    pub build_record: &'a (dyn Fn(usize) -> Result<Record> + Sync),
    /// Builds a copy of the sink in which the given key names a destination that does not exist.
    pub build_misdirected: &'a (dyn Fn(&str) -> Option<Arc<dyn Sink>> + Sync),
}
