//! Checks that the outbox still has the events at which a new sink is to start, and saves starts.

use postrider_adapter::OpenSource;
use postrider_core::{BatchLimit, Error, ErrorKind, GroupName, RelayId, Result, StartFrom};
use postrider_relay::{Starter, SystemClock};

use crate::config::{Config, SinkConfig};

const ONE_EVENT: BatchLimit = BatchLimit { records: 1, bytes: 1 };

/// Refuses the first sink that could never start, because the source refuses its `from`.
///
/// # Errors
/// `Permanent` for such a sink, and when the database fails.
pub(crate) async fn check_starts(opened: &OpenSource, sinks: &[&SinkConfig]) -> Result<()> {
    let mut sinks = sinks.to_vec();
    sinks.retain(|sink| !matches!(sink.options.from, StartFrom::Oldest | StartFrom::Now));
    let rows =
        if sinks.is_empty() { Vec::new() } else { opened.store.checkpoints.progress().await? };
    sinks.retain(|sink| rows.iter().all(|row| row.consumer != sink.options.name));
    for sink in sinks {
        match try_start(opened, sink).await {
            Err(error) if error.kind() == ErrorKind::Permanent => {
                let (name, cause) = (&sink.options.name, error.problem());
                let problem = format!("sink {name} cannot start where its `from` says: {cause}");
                let remedy = "if the sink only has a new name, first run postrider consumers \
                              rename; otherwise set from = \"oldest\", or a later start";
                return Err(Error::permanent(problem).with_remedy(remedy));
            }
            result => result?,
        }
    }
    Ok(())
}

async fn try_start(opened: &OpenSource, sink: &SinkConfig) -> Result<()> {
    let (name, from, feed) = (&sink.options.name, &sink.options.from, &*opened.feed);
    for partition in opened.list_feed_partitions(name).await? {
        feed.read(&partition, &from.locate(feed, &partition).await?, ONE_EVENT).await?;
    }
    Ok(())
}

/// Saves the starts of a fleet's member at its `init`. A relay may wake the member long after its
/// first events, and would then skip them.
///
/// # Errors
/// When the source fails.
pub async fn save_for_member(opened: &OpenSource, config: &Config) -> Result<()> {
    if config.member().is_none() || !config.source.adapter.has_outbox() {
        return Ok(());
    }
    let holder = RelayId::new(format!("postrider init {}", uuid::Uuid::new_v4().simple()))?;
    save(opened, &Vec::from_iter(&config.sinks), &holder, Some(&config.group)).await
}

pub(crate) async fn save(
    opened: &OpenSource,
    sinks: &[&SinkConfig],
    holder: &RelayId,
    idle_group: Option<&GroupName>,
) -> Result<()> {
    let (source, store) = (&*opened.source, &opened.store);
    let starter = Starter { source, store, clock: &SystemClock, holder, idle_group };
    for sink in sinks {
        starter.save(&sink.options.name, &sink.options.from).await?;
    }
    Ok(())
}
