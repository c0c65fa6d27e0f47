//! A listener for a router, and a handler that collects events.
//!
//! Each event's payload is a number.

use std::future::{Ready, ready};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use postrider_core::Result;
use postrider_feed_client::{CancellationToken, FeedClient, FeedConfig, FileCursors, Page};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

pub(crate) const TOKEN: &str = "secret_secret_secret_secret_secret";
const DEADLINE: Duration = Duration::from_secs(120);

/// A server, and the cursor file of its reader.
pub(crate) struct Feed {
    pub(crate) config: FeedConfig,
    pub(crate) cursors: FileCursors,
    _tasks: JoinSet<std::io::Result<()>>,
    _folder: TempDir,
}

impl Feed {
    pub(crate) async fn start(router: Router) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/feed", listener.local_addr().unwrap());
        let mut tasks = JoinSet::new();
        tasks.spawn(axum::serve(listener, router).into_future());
        let folder = tempfile::tempdir().unwrap();
        Self {
            config: FeedConfig::new(url).token(TOKEN).max_backoff(Duration::from_millis(100)),
            cursors: FileCursors::open(folder.path().join("cursors.json")).unwrap(),
            _tasks: tasks,
            _folder: folder,
        }
    }

    pub(crate) fn build_client(&self) -> FeedClient {
        FeedClient::new(self.config.clone()).unwrap()
    }

    /// Runs a client until it has `count` events or fails.
    pub(crate) async fn read(&self, count: usize) -> Result<Vec<u64>> {
        let seen = ReceivedNumbers::default();
        let client = self.build_client();
        let running = client.run(self.cursors.clone(), seen.collect(count), seen.stop.clone());
        with_deadline(running).await.map(|()| seen.list())
    }

    pub(crate) async fn read_with_server_cursors(&self, count: usize) -> Vec<u64> {
        let seen = ReceivedNumbers::default();
        let client = self.build_client();
        let running = client.run_with_server_cursors(seen.collect(count), seen.stop.clone());
        with_deadline(running).await.map(|()| seen.list()).unwrap()
    }
}

pub(crate) async fn with_deadline<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, work).await.unwrap()
}

#[derive(Clone, Default)]
pub(crate) struct ReceivedNumbers {
    numbers: Arc<Mutex<Vec<u64>>>,
    pub(crate) stop: CancellationToken,
}

impl ReceivedNumbers {
    /// Returns a handler that cancels `stop` when it has `count` events.
    pub(crate) fn collect(&self, count: usize) -> impl Fn(Page) -> Ready<Result<()>> + use<> {
        let seen = self.clone();
        move |page| {
            let payloads = match page.decode() {
                Ok(events) => events.into_iter().map(|event| event.data).collect(),
                Err(_) => page.events,
            };
            let mut numbers = seen.numbers.lock().unwrap();
            numbers
                .extend(payloads.iter().map(|data| serde_json::from_slice::<u64>(data).unwrap()));
            if numbers.len() >= count {
                seen.stop.cancel();
            }
            ready(Ok(()))
        }
    }

    pub(crate) fn list(&self) -> Vec<u64> {
        self.numbers.lock().unwrap().clone()
    }
}
