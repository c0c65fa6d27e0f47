//! Reads and checks `[serve]` and `[[serve.reader]]`, the settings of the feed over HTTP.
//!
//! Invariant: events cross the network in plain text only with `allow_plain = true`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use postrider_core::{ConsumerName, Error, Result};
use postrider_serve::{ReaderConfig, ServeConfig};
use postrider_settings::{Key, Reader, Section, Settings};

use super::admin::{check_listener, check_plain_listener, trim_token};
use super::model::Config;
use super::typed::parse_listen;

/// The name of the `[[serve.reader]]` tables within `[serve]`.
pub(super) const READER: &str = "reader";

/// The listener of the feed.
#[derive(Clone, Settings)]
pub(crate) struct FeedListenConfig {
    /// The address of the feed's listener.
    #[setting(default = "127.0.0.1:9181")]
    listen: String,
    /// The host names under which readers reach the listener, separated by commas. `localhost` and
    /// IP addresses always work.
    #[setting(comma_separated)]
    pub(crate) hosts: Vec<String>,
    /// PEM file with the listener's certificate chain. With it, the listener speaks only HTTPS.
    /// Needs `key_file`.
    pub(crate) certificate_file: Option<PathBuf>,
    /// PEM file with the private key of `certificate_file`.
    pub(crate) key_file: Option<PathBuf>,
    /// Allows HTTP without TLS on an address other than loopback.
    allow_plain: bool,
    /// The maximum number of open connections. At the limit, the one that has been idle longest is
    /// closed.
    #[setting(default = "4096", range = 2..=1_000_000)]
    pub(crate) max_connections: usize,
}

/// Returns the settings of `[serve]`, without [`READER`].
pub(super) fn list_keys() -> Vec<&'static Key> {
    [FeedListenConfig::keys(), ServeConfig::keys()].concat()
}

/// `[serve]` with its readers, checked.
#[derive(Clone)]
pub struct ServeSettings {
    pub(crate) address: SocketAddr,
    pub(crate) listener: FeedListenConfig,
    /// The settings of the feed and its readers.
    pub feed: ServeConfig,
    /// The section `[serve]`, followed by the section of each reader.
    pub sections: Vec<Section>,
}

impl ServeSettings {
    /// Reads `sections`, and reports each invalid setting to `file`. Returns `None` without
    /// `[serve]`.
    pub(super) fn new(
        sections: Vec<Section>,
        retention: Option<Duration>,
        file: &mut Reader<'_>,
    ) -> Option<Self> {
        let (section, of_readers) = sections.split_first()?;
        let listener = FeedListenConfig::read(section);
        let mut feed = ServeConfig::read(section);
        feed.retention = retention;
        // A value that was refused or not looked up reads as empty, and would fail the checks
        // below.
        let is_known = sections.iter().all(|section| section.unresolved.is_empty());
        let before = file.problems.len();
        for section in of_readers {
            let mut reader = ReaderConfig::read(section);
            trim_token(&mut reader.token);
            if section.unresolved.is_empty()
                && let Err(error) = reader.check(&feed.readers)
            {
                file.problems.push(section.locate(&error));
            }
            feed.readers.push(reader);
        }
        let address = listener.check();
        if is_known && file.problems.len() == before {
            for error in [address.clone().err(), feed.check().err()].into_iter().flatten() {
                file.problems.push(section.locate(&error));
            }
        }
        let unknown = SocketAddr::from(([127, 0, 0, 1], 0));
        Some(Self { address: address.unwrap_or(unknown), listener, feed, sections })
    }
}

impl Config {
    /// Lists the consumers of the feed's readers that retention waits for.
    pub fn list_readers(&self) -> Vec<ConsumerName> {
        let readers = self.serve.iter().flat_map(|serve| &serve.feed.readers);
        readers.filter_map(ReaderConfig::consumer).collect()
    }

    /// Returns whether a consumer is a reader of the feed, in this file or in another.
    pub fn is_reader(&self, name: &ConsumerName) -> bool {
        ReaderConfig::is_consumer(name) && self.find_options(name).is_none()
    }

    /// Returns whether this file shows that a consumer is no longer used. A file without `[serve]`
    /// says nothing about readers, because `postrider serve` may have a file of its own.
    pub(crate) fn is_stray(&self, name: &ConsumerName) -> bool {
        if !self.is_reader(name) {
            return !self.has_consumer(name);
        }
        let own = name.as_str().strip_prefix(ReaderConfig::CONSUMER_PREFIX);
        // An empty name is an `env:` or `file:` value that was not looked up.
        let may_be = |reader: &ReaderConfig| reader.name.is_empty() || own == Some(&*reader.name);
        self.serve.as_ref().is_some_and(|serve| !serve.feed.readers.iter().any(may_be))
    }
}

impl FeedListenConfig {
    /// Checks the listener's settings, and returns its address. An error names the wrong setting.
    fn check(&self) -> Result<SocketAddr> {
        check_listener(&self.hosts, &self.certificate_file, &self.key_file)?;
        let address = parse_listen(&self.listen).map_err(|error| {
            Error::for_setting("listen", error.problem())
                .with_remedy(error.remedy().unwrap_or_default())
        })?;
        if self.certificate_file.is_none() {
            check_plain_listener(address, self.allow_plain)?;
        }
        Ok(address)
    }
}
