//! The settings of the feed and of its readers.
//!
//! Invariant: nobody can read unless a setting allows it, and an empty list of topics, types or key
//! prefixes is refused.

use std::time::Duration;

use metrics::Label;
use postrider_core::{ConsumerName, Error, Result, Secret};
use postrider_encoding::EventSource;
use postrider_settings::Settings;
use postrider_settings::units::{MINUTE, MS};

/// Longest name of a reader, in bytes.
const MAX_NAME_BYTES: usize = 64;

/// The feed over HTTP.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct ServeConfig {
    /// Lets everybody read all events without a token, and lets public caches keep old pages.
    pub open: bool,
    /// The maximum number of requests per second for each reader. All readers without a token share
    /// one limit.
    #[setting(default = "2000", range = 1..=1_000_000)]
    pub max_rate: u32,
    /// The maximum number of open requests for each reader, including streams and long polls.
    #[setting(default = "1024", range = 1..=1_000_000)]
    pub max_requests: u32,
    /// How long a response may be idle. After this time, a stream sends its cursor, and a long poll
    /// ends. A reader's checkpoint is saved at most this often.
    #[setting(default = "15s", range = 100 * MS..=5 * MINUTE)]
    pub heartbeat_interval: Duration,
    /// The `source` attribute of the CloudEvents.
    #[setting(default = "/postrider")]
    pub source: String,
    /// Sends the ids of parent partitions as numbers. The Go library `feedapi-go` needs this,
    /// although the FeedAPI specification uses strings.
    pub numeric_parents: bool,
    /// The clients that may read the feed.
    #[setting(skip)]
    pub readers: Vec<ReaderConfig>,
    /// The outbox's retention time, which limits how long HTTP caches keep a page. Without this
    /// setting, the limit is one year.
    #[setting(skip)]
    pub retention: Option<Duration>,
    /// The label `route` of the metrics, for a process that serves several feeds.
    #[setting(skip)]
    pub route: Option<String>,
}

/// One reader of the feed: its token, and the events that it may see.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct ReaderConfig {
    /// The name in metrics and logs: letters, digits, `-`, `_` and `.`.
    #[setting(required)]
    pub name: String,
    /// The bearer token; 32 or more characters.
    #[setting(required)]
    pub token: Secret,
    /// The topics that this reader may see, separated by commas; by default all.
    #[setting(comma_separated)]
    pub topics: Option<Vec<String>>,
    /// The event types that this reader may see, separated by commas; by default all.
    #[setting(comma_separated)]
    pub types: Option<Vec<String>>,
    /// The key prefixes that this reader may see, separated by commas; by default all keys.
    #[setting(comma_separated)]
    pub key_prefixes: Option<Vec<String>>,
    /// Stores how far this reader has come, as the consumer `feed:NAME`, so that retention waits
    /// for it. Turn it off for a reader that may miss events, such as a live display.
    #[setting(default = "true")]
    pub keep_cursor: bool,
    /// Replaces `max_rate` of `[serve]` for this reader.
    #[setting(range = 1..=1_000_000)]
    pub max_rate: Option<u32>,
    /// Replaces `max_requests` of `[serve]` for this reader.
    #[setting(range = 1..=1_000_000)]
    pub max_requests: Option<u32>,
}

impl ServeConfig {
    /// Adds a reader.
    #[must_use]
    pub fn reader(mut self, reader: ReaderConfig) -> Self {
        self.readers.push(reader);
        self
    }

    pub(crate) fn make_labels(&self, reader: &str) -> Vec<Label> {
        let route = self.route.clone().map(|route| Label::new("route", route));
        route.into_iter().chain([Label::new("reader", reader.to_owned())]).collect()
    }

    /// Checks all settings, including those of the readers.
    ///
    /// # Errors
    /// `Permanent` for a wrong setting. The message starts with the setting's name.
    pub fn check(&self) -> Result<()> {
        self.check_ranges()?;
        EventSource::new(self.source.as_str())?;
        if !self.open && self.readers.is_empty() {
            let problem =
                "nobody can read the feed, because open = false and no reader is configured";
            let remedy = "add [[serve.reader]] with `name` and `token`, or set open = true";
            return Err(Error::for_setting("open", problem).with_remedy(remedy));
        }
        let mut readers = self.readers.iter().enumerate();
        readers.try_for_each(|(index, reader)| reader.check(&self.readers[..index]))
    }
}

impl ReaderConfig {
    /// The prefix of each reader's consumer name. No sink's name may start with it, because a
    /// reader would move that sink's checkpoints.
    pub const CONSUMER_PREFIX: &str = "feed:";

    /// Returns whether a consumer's name is like that of a reader.
    pub fn is_consumer(name: &ConsumerName) -> bool {
        name.as_str().starts_with(Self::CONSUMER_PREFIX)
    }

    /// Checks the settings, and that no reader in `others` has the same name or token.
    ///
    /// # Errors
    /// `Permanent` for a wrong setting. The message starts with the setting's name.
    pub fn check(&self, others: &[Self]) -> Result<()> {
        self.check_ranges()?;
        let is_in_name = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if !(1..=MAX_NAME_BYTES).contains(&self.name.len()) || !self.name.chars().all(is_in_name) {
            let problem =
                format!("needs 1 to {MAX_NAME_BYTES} letters, digits, dashes, underscores or dots");
            return Err(Error::for_setting("name", problem));
        }
        if others.iter().any(|other| other.name == self.name) {
            let problem = format!("another reader is called {:?}", self.name);
            return Err(Error::for_setting("name", problem).with_remedy("rename one"));
        }
        postrider_http::check_token(self.token.expose()).map_err(|(problem, remedy)| {
            Error::for_setting("token", problem).with_remedy(remedy)
        })?;
        if let Some(other) = others.iter().find(|other| other.token == self.token) {
            let problem = format!("reader {} has the same token", other.name);
            return Err(
                Error::for_setting("token", problem).with_remedy("give each reader its own")
            );
        }
        for (key, scope) in
            [("topics", &self.topics), ("types", &self.types), ("key_prefixes", &self.key_prefixes)]
        {
            if scope.as_ref().is_some_and(|all| all.is_empty() || all.iter().any(String::is_empty))
            {
                let remedy = "set a value, or remove the setting to allow all";
                return Err(Error::for_setting(key, "is empty").with_remedy(remedy));
            }
        }
        Ok(())
    }

    /// Returns the consumer under which the server keeps this reader's cursors, or `None` without
    /// `keep_cursor`.
    pub fn consumer(&self) -> Option<ConsumerName> {
        // A name is empty if it is an `env:` or `file:` value that a command has not looked up.
        let is_kept = self.keep_cursor && !self.name.is_empty();
        ConsumerName::new(is_kept.then(|| format!("{}{}", Self::CONSUMER_PREFIX, self.name))?).ok()
    }
}
