//! The settings of `[fleet]`.

use std::path::PathBuf;
use std::time::Duration;

use postrider_settings::Settings;
use postrider_settings::units::{DAY, GIB, HOUR, MIB, MINUTE, MS};

/// Makes `[source]` and `[[sink]]` a template for many databases. Each limit is for one relay.
#[derive(Clone, Settings)]
#[non_exhaustive]
pub struct FleetConfig {
    /// The folder with a file `NAME.toml` for each member. Set this or `query`.
    pub folder: Option<PathBuf>,
    /// The query on `[fleet.control]` that returns a row for each member, with the column `name`.
    pub query: Option<String>,
    /// How often the folder is read, or the query runs.
    #[setting(default = "5s", range = 50 * MS..=DAY)]
    pub refresh_every: Duration,
    /// The number of groups of members that relays share between them. Give all relays the same.
    #[setting(default = "256", range = 1..=4_096)]
    pub slots: u32,
    /// How long a member has no events before it closes its connections. `"off"` keeps it awake.
    #[setting(default = "30s", shape = DurationOrOff, range = 100 * MS..=DAY)]
    pub sleep_after: Option<Duration>,
    /// How often each server's statistics are read, to wake its members.
    #[setting(default = "500ms", range = 10 * MS..=MINUTE)]
    pub watch_every: Duration,
    /// How often each sleeping member is checked for events, whatever the statistics say.
    #[setting(default = "2m", range = 100 * MS..=DAY)]
    pub poll_every: Duration,
    /// How long a busy member keeps its connections while others wait for theirs.
    #[setting(default = "10s", range = 100 * MS..=HOUR)]
    pub turn: Duration,
    /// The maximum delay before a member that failed is tried again.
    #[setting(default = "30s", range = 100 * MS..=HOUR)]
    pub max_backoff: Duration,
    /// The maximum number of connections to all members' databases.
    #[setting(default = "256", range = 4..=100_000)]
    pub max_connections: usize,
    /// The maximum number of connections to the members of one server.
    #[setting(default = "64", range = 4..=100_000)]
    pub max_server_connections: usize,
    /// The maximum amount of data that all members together read ahead.
    #[setting(default = "256MiB", shape = Size, range = MIB..=1_024 * GIB)]
    pub budget: usize,
    /// How many of the worst members have metrics under their own name.
    #[setting(default = "10", range = 1..=10_000)]
    pub metric_members: usize,
    /// Lets members share their connections to a broker.
    #[setting(default = "true")]
    pub share_clients: bool,
}
