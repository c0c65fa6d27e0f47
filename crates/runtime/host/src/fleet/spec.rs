//! The desired configuration of each route or member, as the file and the list of members give it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use postrider_adapter::fleet_codes;
use postrider_core::Notice;
use postrider_settings::Problems;

use super::schedule::{Limits, Server};
use crate::config::{Config, FleetTemplate, HIDDEN, Member, SourceSection, summarize_problems};

/// All that is needed to build the configuration of one route or member.
#[derive(Clone)]
pub(super) enum Spec {
    Route(Arc<Config>),
    Member(Arc<FleetTemplate>, Arc<Member>, Address),
}

/// The address of a member's outbox, as of the last read of the list.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Address {
    /// A hash that is equal for members whose settings name the same outbox.
    pub(super) hash: Option<u64>,
    /// Whether the list refuses the member, because another member has the same address.
    pub(super) is_contested: bool,
}

/// All routes or members, by name.
#[derive(Default)]
pub(super) struct Roster {
    pub(super) specs: BTreeMap<String, Spec>,
    /// Why each refused member cannot run. A member that is refused because another member has the
    /// same outbox is also in `specs`, because it may turn out to be that outbox's owner.
    pub(super) refused: BTreeMap<String, Notice>,
}

impl Roster {
    pub(super) fn has_entry(&self, name: &str) -> bool {
        self.specs.contains_key(name) || self.refused.contains_key(name)
    }
}

impl Spec {
    /// Builds the configuration. A member's secrets are read again at each call.
    pub(super) fn configure(&self) -> Result<Config, Notice> {
        self.build(FleetTemplate::configure)
    }

    pub(super) fn configure_source(&self) -> Result<SourceSection, Notice> {
        Ok(self.build(FleetTemplate::configure_without_sinks)?.source)
    }

    /// Fails if a rewritten secret has changed the member's address. The new outbox may be another
    /// member's, and only the next read of the list can check that.
    fn build(
        &self,
        configure: fn(&FleetTemplate, &Member) -> Result<Config, Problems>,
    ) -> Result<Config, Notice> {
        let Self::Member(fleet, member, address) = self else { return Ok(self.template().clone()) };
        let config = configure(fleet, member).map_err(|all| summarize_problems(&all))?;
        if config.source.identify() == address.hash {
            return Ok(config);
        }
        fleet.has_moved_member.store(true, Ordering::Relaxed);
        let text = "its secret now names another database; it waits until the list is read again";
        Err(fleet_codes::FLEET_MEMBER.notice(text))
    }

    pub(super) fn address(&self) -> Address {
        match self {
            Self::Route(_) => Address::default(),
            Self::Member(.., address) => *address,
        }
    }

    /// Returns a member's labels for display.
    pub(super) fn list_labels(&self) -> BTreeMap<String, String> {
        let Self::Member(fleet, member, _) = self else { return BTreeMap::new() };
        let show = |(name, value): (&str, &str)| {
            let value = if fleet.is_secret_label(name) { HIDDEN } else { value };
            (name.to_owned(), value.to_owned())
        };
        member.labels().map(show).collect()
    }

    /// Returns the settings that do not depend on the member: `[relay]` and the sinks' names.
    pub(super) fn template(&self) -> &Config {
        match self {
            Self::Route(config) => config,
            Self::Member(fleet, ..) => &fleet.template,
        }
    }

    pub(super) fn member(&self) -> Option<&Arc<Member>> {
        match self {
            Self::Route(_) => None,
            Self::Member(_, member, _) => Some(member),
        }
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        std::ptr::eq(self.template(), other.template())
            && self.member() == other.member()
            && self.address() == other.address()
    }

    /// Returns the member's server, and the number of connections that its relay needs. Fails if
    /// the limits can never provide that many.
    pub(super) fn measure_need(
        &self,
        SourceSection { kind, adapter, section, .. }: &SourceSection,
        limits: &Limits,
    ) -> Result<(Server, usize), Notice> {
        let need = adapter.count_connections(section, self.template().sinks.len());
        if need > limits.max_need() {
            return Err(fleet_codes::FLEET_MEMBER
                .notice(format!(
                    "the member needs {need} connections, and the limits leave it {}",
                    limits.max_need()
                ))
                .with_remedy("raise max_connections and max_server_connections in [fleet]"));
        }
        Ok((adapter.locate(section).map_or_else(|| (*kind).into(), |at| at.server.into()), need))
    }
}

/// Returns whether a setting, such as `log.level`, belongs to the process, not to a route.
pub(super) fn is_process_key(key: &str) -> bool {
    ["admin.", "log.", "trace."].iter().any(|table| key.starts_with(table))
}
