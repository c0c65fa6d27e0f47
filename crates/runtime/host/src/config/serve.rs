//! Reads and checks `[serve]` and `[[serve.reader]]`, the settings of the feed over HTTP.
//!
//! Invariant: events cross the network in plain text only with `allow_plain = true`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use postrider_core::{Error, Result};
use postrider_serve::{ReaderConfig, ServeConfig};
use postrider_settings::{Key, Reader, Section, Settings};

use super::admin::{check_listener, check_plain_listener, trim_token};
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
