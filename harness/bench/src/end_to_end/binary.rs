//! Postrider's side of `end-to-end` as a given `postrider` binary, with its host and its metrics.
//!
//! Invariant: it gets the settings of `child.rs`, by keys that every release has.

use anyhow::{Context, Result};

use super::destinations::{Destination, split_url};
use crate::receiver::SIGNING_KEY;
use crate::wal::child::CONSUMER;

/// Returns its configuration. Without a slot, a new consumer reads the feed.
pub(super) fn format_config(
    database: &str,
    slot: Option<&str>,
    place: &dyn Destination,
    name: &str,
    more_sink_settings: &str,
) -> Result<String> {
    let (source, consumer) = match slot {
        Some(slot) => (format!("kind = 'postgres-wal', slot = '{slot}'"), CONSUMER),
        None => ("kind = 'postgres-feed'".to_owned(), name),
    };
    let url = place.url(name);
    let sink = match split_url(&url)? {
        ("nats", address, _) => format!(
            "kind = 'nats', servers = ['nats://{address}'], subject = '{name}.{{topic}}', \
             stream = '{name}'"
        ),
        ("kafka", address, _) => format!("kind = 'kafka', brokers = '{address}', topic = '{name}'"),
        _ => format!(
            "kind = 'webhook', url = '{url}', signing_keys = ['{SIGNING_KEY}'], \
             allow_private = true, ca_file = '{}'",
            place.ca_file().context("find the receiver's authority")?.display()
        ),
    };
    Ok(format!(
        "source = {{ {source}, url = '{database}' }}
        sink = [{{ {sink}, name = '{consumer}', from = 'oldest'{more_sink_settings} }}]
        relay.group = '{consumer}'
        admin.listen = '127.0.0.1:0'
        log.level = 'error'"
    ))
}
