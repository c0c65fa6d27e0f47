//! The client: discovers a feed's partitions and runs a task for each.
//!
//! Invariant: a partition that continues another (its parent) starts after the parent has ended.
//! All tasks end before the partitions are discovered again.

use std::collections::{BTreeMap, HashMap};
use std::panic::resume_unwind;
use std::sync::Arc;

use postrider_core::{Error, Result};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::config::FeedConfig;
use crate::connection::{Connection, Interruption, ReadResult};
use crate::cursors::CursorStore;
use crate::discovery::{Discovery, Id, Partition};
use crate::page::Page;
use crate::partition::{FIRST, FIRST_WAIT, Handler, Reader};

/// The special cursor that asks the server to continue after the last acknowledged cursor.
const ACKNOWLEDGED: &str = "_ack";
const GONE: &str = "the feed answered 410: events were deleted, or its database was restored";

/// Reads one feed. Cloning shares its connections.
#[derive(Clone)]
pub struct FeedClient(Arc<Connection>);

impl FeedClient {
    /// Checks the settings. It sends no request.
    ///
    /// # Errors
    /// `Permanent` for a wrong setting. The message starts with the setting's name.
    pub fn new(config: FeedConfig) -> Result<Self> {
        Ok(Self(Arc::new(Connection::new(config)?)))
    }

    /// Passes each page that has events to `handler` and then saves the page's cursor, until `stop`
    /// is cancelled.
    ///
    /// Partitions are handled concurrently, and the pages of one partition in order. After a
    /// `Transient` or `Throttled` error, the handler gets the same page again.
    ///
    /// # Errors
    /// Any other error of the handler or of `cursors`. `Permanent` if the server refuses the
    /// requests. `Corrupt` for status 410, unless [`FeedConfig::restart_when_gone`] is set.
    ///
    /// # Cancellation
    /// At `stop`, running handlers finish and their cursors are saved. Dropping the future is like
    /// a crash: the last page of each partition may come again.
    pub async fn run<F>(
        &self,
        cursors: impl CursorStore,
        handler: impl Fn(Page) -> F + Send + Sync + 'static,
        stop: CancellationToken,
    ) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let handler: Handler = Box::new(move |page| Box::pin(handler(page)));
        self.read(Some(Box::new(cursors)), handler, stop).await
    }

    /// Works like [`Self::run`], but Postrider's server keeps the cursors of a named reader.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub async fn run_with_server_cursors<F>(
        &self,
        handler: impl Fn(Page) -> F + Send + Sync + 'static,
        stop: CancellationToken,
    ) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        self.read(None, Box::new(move |page| Box::pin(handler(page))), stop).await
    }

    async fn read(
        &self,
        cursors: Option<Box<dyn CursorStore>>,
        handler: Handler,
        stop: CancellationToken,
    ) -> Result<()> {
        let reader = Arc::new(Reader { connection: Arc::clone(&self.0), cursors, handler, stop });
        let FeedConfig { max_backoff, restart_when_gone, .. } = self.0.config;
        let mut pause = FIRST_WAIT;
        loop {
            let began = Instant::now();
            let ended = match read_round(&reader).await {
                Err(Interruption::Gone) if restart_when_gone => drop_cursors(&reader).await,
                ended => ended,
            };
            match ended {
                Ok(()) | Err(Interruption::Rediscover) => {}
                Err(Interruption::Cancelled) => return Ok(()),
                Err(Interruption::Failed(error)) => return Err(error),
                Err(Interruption::Gone) => {
                    let remedy = "delete all saved cursors to read the feed from the start, or \
                         set restart_when_gone to do that automatically";
                    return Err(Error::corrupt(GONE).with_remedy(remedy));
                }
            }
            // Wait before the next discovery, because servers behind one address may disagree about
            // the partitions for a moment.
            pause =
                if began.elapsed() > max_backoff { FIRST_WAIT } else { pause.saturating_mul(2) };
            reader.stop.run_until_cancelled(sleep(pause.min(max_backoff))).await;
        }
    }
}

async fn drop_cursors(reader: &Reader) -> ReadResult<()> {
    tracing::warn!(event = "feed_cursor_gone", "{GONE}; starting again");
    // If the server keeps the cursors, there is nothing to clear: they were restored with the
    // server's database.
    let Some(store) = &reader.cursors else { return Ok(()) };
    reader.retry("dropping the cursors", &reader.stop, || store.clear()).await
}

/// Fetches the list of partitions and reads them, until all have ended or one is interrupted.
async fn read_round(reader: &Arc<Reader>) -> ReadResult<()> {
    let round = reader.stop.child_token();
    let discover = reader.retry("discovering the feed", &round, || reader.connection.discover());
    let discovery = round.run_until_cancelled(discover).await.ok_or(Interruption::Cancelled)??;
    let Discovery { token, partitions } = discovery;
    let token = Arc::<str>::from(token);
    let saved = match &reader.cursors {
        Some(store) => Some(reader.retry("loading the cursors", &round, || store.load()).await?),
        None => None,
    };
    let mut tasks = JoinSet::new();
    let start = |tasks: &mut JoinSet<_>, partition: Partition, inherited: &str| {
        let cursor = saved
            .as_ref()
            .map_or(ACKNOWLEDGED, |saved| find_cursor(saved, &partition).unwrap_or(inherited));
        let reader = Arc::clone(reader);
        let token = Arc::clone(&token);
        let cursor = cursor.to_owned();
        let round = round.clone();
        tasks.spawn(async move {
            (partition.id, reader.follow(&token, &partition, cursor, &round).await)
        });
    };
    let mut children: HashMap<Id, Vec<Partition>> = HashMap::new();
    for partition in &partitions {
        // A parent that is no longer listed has nothing left to read.
        let is_listed = |parent: &Id| partitions.iter().any(|listed| listed.id == *parent);
        match partition.starts_after_partition.filter(is_listed) {
            Some(parent) => children.entry(parent).or_default().push(partition.clone()),
            None => start(&mut tasks, partition.clone(), FIRST),
        }
    }
    let mut interruptions = Vec::new();
    while let Some(joined) = tasks.join_next().await {
        match joined {
            Ok((id, Ok(last))) => {
                for child in children.remove(&id).unwrap_or_default() {
                    start(&mut tasks, child, &last);
                }
            }
            Ok((_, Err(interruption))) => {
                round.cancel();
                interruptions.push(interruption);
            }
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            Err(_) => return Err(Interruption::Cancelled),
        }
    }
    match interruptions.into_iter().max_by_key(rank_interruption) {
        Some(interruption) => Err(interruption),
        None if children.is_empty() => Ok(()),
        None => {
            let text = "the feed's discovery response is not valid: its partitions depend on each \
                 other in a cycle";
            Err(Error::permanent(text).with_remedy("ask the feed's operator").into())
        }
    }
}

/// Returns the partition's own cursor, or that of the nearest partition that it was split from.
fn find_cursor<'a>(saved: &'a BTreeMap<u16, String>, partition: &Partition) -> Option<&'a str> {
    let ancestors = partition.cursor_from_partitions.iter().flatten();
    [&partition.id].into_iter().chain(ancestors).find_map(|id| saved.get(&id.0)).map(String::as_str)
}

/// Ranks interruptions. If several partitions are interrupted, the highest rank decides what the
/// client does next.
fn rank_interruption(interruption: &Interruption) -> u8 {
    match interruption {
        Interruption::Cancelled => 0,
        Interruption::Rediscover => 1,
        Interruption::Gone => 2,
        Interruption::Failed(_) => 3,
    }
}
