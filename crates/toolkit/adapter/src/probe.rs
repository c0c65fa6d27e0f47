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

/// How a section of the probe differs from the user's.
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
    /// Gives some keys another text, and leaves out others.
    pub fn new(set: &[(&'static str, &str)], unset: &'static [&'static str]) -> Self {
        let set = set.iter().map(|(key, text)| (*key, (*text).into())).collect();
        Self { set, unset, ..Self::default() }
    }

    /// Notes that a destination keeps the test events. It gives no advice to delete it: a template
    /// may send real events there too.
    #[must_use]
    pub fn remaining_in(self, kind: &str, to: &str) -> Self {
        let remains = Some(format!("{kind} destination {to:?} still holds the test events"));
        Self { remains, ..self }
    }

    /// Puts the file of `key` into a new folder beside `real`, so that it is on the same disk.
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
    /// It commits.
    Commit,
    /// It appends, and then fails.
    Rollback,
}

/// Appends events of one key in one transaction, as an application does.
pub type Writer =
    Box<dyn Fn(Vec<NewEvent>, TransactionEnd) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// Makes a [`Writer`] of a function that appends to a store.
pub fn wrap_writer<S, F>(store: S, append: fn(S, Vec<NewEvent>, TransactionEnd) -> F) -> Writer
where
    S: Clone + Send + Sync + 'static,
    F: Future<Output = Result<()>> + Send + 'static,
{
    Box::new(move |events, ending| Box::pin(append(store.clone(), events, ending)))
}

/// Why a transaction did not commit: `None` if that was intended.
pub struct AbortReason(Option<Error>);

impl From<Error> for AbortReason {
    fn from(error: Error) -> Self {
        Self(Some(error))
    }
}

impl AbortReason {
    /// Ends the body of a transaction.
    pub fn end(ending: TransactionEnd) -> Result<(), Self> {
        if ending == TransactionEnd::Commit { Ok(()) } else { Err(Self(None)) }
    }

    /// Counts an intended rollback as a success.
    pub fn ignore_intended(result: Result<(), Self>) -> Result<()> {
        result.or_else(|Self(error)| error.map_or(Ok(()), Err))
    }
}

/// What a probe saw of one fact, with the evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    /// It holds.
    AsAssumed(String),
    /// It does not hold.
    Otherwise(String),
    /// It was tried, and the result proves nothing.
    Inconclusive(String),
}

/// What the user asks of a probe's outbox.
pub struct ProbeRequest<'a> {
    /// The name of all that the probe creates.
    pub name: &'a str,
    /// The containers for events and for leases, where the probe creates none.
    pub containers: Option<(&'a str, &'a str)>,
    /// Whether it only cleans up after an earlier probe.
    pub is_removal: bool,
}

/// The means of a sink's own experiments.
pub struct Experiment<'a> {
    /// The probe's sink. It has passed its start check.
    pub sink: &'a dyn Sink,
    /// Builds a test event with a payload of so many bytes.
    pub build_record: &'a (dyn Fn(usize) -> Result<Record> + Sync),
    /// Builds the same sink, with a name that nothing has as the value of this key.
    pub build_misdirected: &'a (dyn Fn(&str) -> Option<Arc<dyn Sink>> + Sync),
}
