//! Reads the appended events from the feed, to compare them with what Service Bus has delivered.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use anyhow::Result;
use postrider_core::Feed;
use postrider_host::error::SourceContext;

use crate::commands::demo::readers::Cursor;

/// The events in the feed.
pub(super) struct AppendedEvents {
    cursor: Cursor,
    /// The event ids for each contact, in the order of the feed.
    pub(super) ids: HashMap<String, Vec<String>>,
    /// The ids of the events that an earlier demo appended in the same data folder.
    earlier: HashSet<String>,
}

impl AppendedEvents {
    /// Reads the events that exist before the service starts.
    ///
    /// # Errors
    /// When the feed can't be read.
    pub(super) async fn open(feed: Arc<dyn Feed>) -> Result<Self> {
        let (ids, earlier) = Default::default();
        let mut appended = Self { cursor: Cursor::new(feed), ids, earlier };
        appended.read_new().await.source_context("read the feed")?;
        appended.earlier = appended.ids.values().flatten().cloned().collect();
        Ok(appended)
    }

    /// Reads the events that were appended since the last read.
    pub(super) async fn read_new(&mut self) -> postrider_core::Result<()> {
        let mut records = Vec::new();
        let result = self.cursor.read(&mut records, usize::MAX).await;
        for event in records.into_iter().map(|record| record.event) {
            let of_key = self.ids.entry(event.key().as_str().to_owned()).or_default();
            of_key.push(event.id().to_string());
        }
        result
    }

    /// Compares the appended ids with the received ids in `seen`, and returns the counts as a
    /// sentence. An event that is still in flight counts as missing.
    pub(super) fn describe(&self, seen: &HashMap<String, Vec<String>>) -> String {
        let received = seen.values().map(Vec::len).sum::<usize>();
        let distinct: HashSet<_> = seen.values().flatten().collect();
        let is_new = |id: &&String| !self.earlier.contains(*id);
        let unseen = self.ids.values().flatten().filter(|id| !distinct.contains(id));
        let missing = unseen.filter(is_new).count();
        let repeated = received - distinct.len();
        // An event may arrive from Service Bus before the next read of the feed finds it. So every
        // received event counts as appended, even if it is not in `self.ids` yet.
        let appended = missing + distinct.into_iter().filter(is_new).count();
        format!("Appended {appended}, received {received}, missing {missing}, repeated {repeated}.")
    }
}
