//! The flags of `preview`.

use std::path::PathBuf;

use clap::Args;
use postrider_core::{ContentType, EventType, Key, Topic};

/// The flags of `preview`.
#[derive(Debug, Args)]
#[command(after_help = "\
Nothing is sent, and the database is not opened. Only a schema registry is asked for its schema.
Filters are not applied. A webhook's URL, literal headers and signature are not shown, and
neither is any value from env:, file: or ${NAME}.

Examples:
  postrider preview --topic orders --type OrderPlaced --payload '{\"total\": 5}'
  postrider preview --sink billing --topic orders --type OrderPlaced --header tenant=a")]
pub(crate) struct PreviewArgs {
    /// Show only this sink's message
    #[arg(long, value_name = "NAME")]
    pub(crate) sink: Option<String>,
    /// The event's topic
    #[arg(long)]
    pub(crate) topic: Topic,
    /// The event's type
    #[arg(long = "type", value_name = "TYPE")]
    pub(crate) event_type: EventType,
    /// The event's key
    #[arg(long, default_value = "key-1")]
    pub(crate) key: Key,
    /// One of the event's headers; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) header: Vec<String>,
    /// The event's payload
    #[arg(long, value_name = "TEXT", default_value = "{}")]
    pub(crate) payload: String,
    /// Read the payload from this file
    #[arg(long, value_name = "FILE", conflicts_with = "payload")]
    pub(crate) payload_file: Option<PathBuf>,
    /// The payload's media type
    #[arg(long, value_name = "TYPE", default_value = "application/json")]
    pub(crate) content_type: ContentType,
}
