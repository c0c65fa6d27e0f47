//! What all figures of a fleet share, and the relays' configuration.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use super::receiver::Receiver;
use super::relay::RelayProcess;
use super::server::FleetServer;
use crate::figure::Size;
use crate::receiver::SIGNING_KEY;

/// The role of all relays that serve one database.
pub(super) const SINGLE_ROLE: &str = "single";

pub(super) struct Site {
    pub server: FleetServer,
    pub receiver: Receiver,
    pub binary: PathBuf,
    pub source_settings: String,
    pub members: u32,
    pub size: Size,
}

/// Returns the role of the fleet with so many members.
pub(super) fn name_role(members: u32) -> String {
    format!("fleet_{members}")
}

impl Site {
    /// Returns the time between a member's slow polls: in a full run, the default.
    pub(super) fn poll_every(&self) -> Duration {
        Duration::from_secs(self.size.pick(2, 24, 120))
    }

    /// Starts a relay for the first `members` databases, with a query and placement.
    pub(super) async fn start_fleet(&self, members: u32) -> Result<RelayProcess> {
        let role = name_role(members);
        self.server.prepare_role(&role).await?;
        let query = format!("SELECT 'm' || n - 1 AS name FROM generate_series(1, {members}) AS n");
        let config = format!(
            "[fleet]\nquery = \"{query}\"\npoll_every = '{}s'\n[fleet.control]\nurl = '{}'\n{}",
            self.poll_every().as_secs(),
            self.server.url(&role, &role),
            self.format_route(&role, "{member}")
        );
        RelayProcess::start(&self.binary, &config)
    }

    /// Starts a relay for one database, and waits until it is ready.
    pub(super) async fn start_single(&self, member: u32) -> Result<RelayProcess> {
        self.server.prepare_role(SINGLE_ROLE).await?;
        // The outbox belongs to the fleet's member, but only within the fleet's group of relays.
        let route = self.format_route(SINGLE_ROLE, &format!("m{member}"));
        let config = format!("{route}[relay]\ngroup = 'single'\n");
        let mut relay = RelayProcess::start(&self.binary, &config)?;
        relay.wait_for_gauge("postrider_ready", 1).await?;
        Ok(relay)
    }

    fn format_route(&self, role: &str, database: &str) -> String {
        format!(
            "[source]\nkind = 'postgres-feed'\nurl = '{}'\n{}\n[[sink]]\nkind = 'webhook'\n\
             url = 'http://{}/{database}'\nallow_private = true\n\
             signing_keys = ['{SIGNING_KEY}']\n",
            self.server.url(role, database),
            self.source_settings,
            self.receiver.address
        )
    }
}
