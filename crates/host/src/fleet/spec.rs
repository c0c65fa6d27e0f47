//! What the file and the list say of a route or a member.

use std::collections::BTreeMap;
use std::sync::Arc;

use postrider_adapter::{SourceAdapter, fleet_codes};
use postrider_core::Notice;

use super::schedule::{Limits, Server};
use crate::config::{AdapterSection, Config, FleetTemplate, Member, summarize_problems};

pub(super) type SourceSection = AdapterSection<dyn SourceAdapter>;

#[derive(Clone)]
pub(super) enum Spec {
    Route(Arc<Config>),
    Member(Arc<FleetTemplate>, Arc<Member>),
}

/// All routes or members, by name.
#[derive(Default)]
pub(super) struct Roster {
    pub(super) specs: BTreeMap<String, Spec>,
    /// Invalid entries. One that was valid before also has a spec.
    pub(super) refused: BTreeMap<String, Notice>,
}

impl Spec {
    /// A member's secrets are read again at each call.
    pub(super) fn configure(&self) -> Result<Config, Notice> {
        match self {
            Self::Route(config) => Ok(Config::clone(config)),
            Self::Member(fleet, member) => {
                fleet.configure(member).map_err(|problems| summarize_problems(&problems))
            }
        }
    }

    pub(super) fn configure_source(&self) -> Result<SourceSection, Notice> {
        match self {
            Self::Route(config) => Ok(config.source.clone()),
            Self::Member(fleet, member) => {
                fleet.configure_source(member).map_err(|problems| summarize_problems(&problems))
            }
        }
    }

    /// Returns the settings that do not depend on the member: `[relay]` and the sinks' names.
    pub(super) fn template(&self) -> &Config {
        match self {
            Self::Route(config) => config,
            Self::Member(fleet, _) => &fleet.template,
        }
    }

    pub(super) fn member(&self) -> Option<&Arc<Member>> {
        match self {
            Self::Route(_) => None,
            Self::Member(_, member) => Some(member),
        }
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        std::ptr::eq(self.template(), other.template()) && self.member() == other.member()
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
