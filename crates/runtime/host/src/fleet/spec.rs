//! What the file and the list say of a route or a member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use postrider_adapter::{SourceAdapter, fleet_codes};
use postrider_core::Notice;

use super::schedule::{Limits, Server};
use crate::config::{AdapterSection, Config, FleetTemplate, HIDDEN, Member, summarize_problems};

pub(super) type SourceSection = AdapterSection<dyn SourceAdapter>;

#[derive(Clone)]
pub(super) enum Spec {
    Route(Arc<Config>),
    Member(Arc<FleetTemplate>, Arc<Member>, Address),
}

/// What the list has found of a member's address.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Address {
    /// Equal for members that spell one outbox alike.
    pub(super) hash: Option<u64>,
    /// Whether the list refuses it, because another member has it too.
    pub(super) is_contested: bool,
}

/// All routes or members, by name.
#[derive(Default)]
pub(super) struct Roster {
    pub(super) specs: BTreeMap<String, Spec>,
    /// Invalid entries. One whose address is contested also has a spec.
    pub(super) refused: BTreeMap<String, Notice>,
}

impl Roster {
    pub(super) fn has_entry(&self, name: &str) -> bool {
        self.specs.contains_key(name) || self.refused.contains_key(name)
    }
}

impl Spec {
    /// A member's secrets are read again at each call.
    pub(super) fn configure(&self) -> Result<Config, Notice> {
        match self {
            Self::Route(config) => Ok(Config::clone(config)),
            Self::Member(fleet, member, _) => {
                let config = fleet.configure(member).map_err(|all| summarize_problems(&all))?;
                self.check_outbox(fleet, &config.source).map(|()| config)
            }
        }
    }

    pub(super) fn configure_source(&self) -> Result<SourceSection, Notice> {
        match self {
            Self::Route(config) => Ok(config.source.clone()),
            Self::Member(fleet, member, _) => {
                let source =
                    fleet.configure_source(member).map_err(|all| summarize_problems(&all))?;
                self.check_outbox(fleet, &source).map(|()| source)
            }
        }
    }

    /// A rewritten secret may name the outbox of another member, which only the list can tell.
    fn check_outbox(&self, fleet: &FleetTemplate, source: &SourceSection) -> Result<(), Notice> {
        if source.identify() == self.address().hash {
            return Ok(());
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

    /// Returns its server, and how many connections its relay takes of the limits.
    pub(super) fn measure_need(
        &self,
        AdapterSection { kind, adapter, section, .. }: &SourceSection,
        limits: &Limits,
    ) -> Result<(Server, usize), Notice> {
        let need = adapter.count_connections(section, self.template().sinks.len());
        if need > limits.max_need() {
            return Err(fleet_codes::FLEET_MEMBER.notice(format!(
                "the member needs {need} connections, and the limits leave it {}; raise \
                 max_connections and max_server_connections in [fleet]",
                limits.max_need()
            )));
        }
        Ok((adapter.locate(section).map_or_else(|| (*kind).into(), |at| at.server.into()), need))
    }
}

/// Returns whether a key belongs to the process, not to a route.
pub(super) fn is_process_key(key: &str) -> bool {
    ["admin.", "log.", "trace."].iter().any(|table| key.starts_with(table))
}
