//! Checks that the outbox still has the events at which a new sink is to start.

use postrider_adapter::OpenSource;
use postrider_core::{BatchLimit, ErrorKind, Notice, Result, StartFrom};

use crate::config::{Config, SinkConfig};

const ONE_EVENT: BatchLimit = BatchLimit { records: 1, bytes: 1 };

/// Describes the first sink that could never start, because the source refuses its `from`.
///
/// # Errors
/// When the database fails.
pub(crate) async fn find_bad_start(opened: &OpenSource, config: &Config) -> Result<Option<Notice>> {
    for sink in &config.sinks {
        match try_start(opened, sink).await {
            Err(error) if error.kind() == ErrorKind::Permanent => {
                let (name, cause) = (&sink.options.name, error.problem());
                let problem = format!("sink {name} cannot start where its `from` says: {cause}");
                let remedy = "if the sink only has a new name, first run postrider consumers \
                              rename; otherwise set from = \"oldest\", or a later start";
                return Ok(Some(Notice::from(problem).with_remedy(remedy)));
            }
            result => result?,
        }
    }
    Ok(None)
}

async fn try_start(opened: &OpenSource, sink: &SinkConfig) -> Result<()> {
    let (name, from, feed) = (&sink.options.name, &sink.options.from, &*opened.feed);
    if matches!(from, StartFrom::Oldest | StartFrom::Now) {
        return Ok(());
    }
    for partition in feed.partitions(name).await? {
        if opened.store.checkpoints.checkpoint(name, &partition).await?.is_none() {
            feed.read(&partition, &from.locate(feed, &partition).await?, ONE_EVENT).await?;
        }
    }
    Ok(())
}
