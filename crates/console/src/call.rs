//! One request to the console, after its checks.
//!
//! What lives here: what a page or a change may use, and how it refuses. What does not: HTTP
//! (`serve.rs`).
//! Invariant: a request sees one configuration from its start to its end.

use std::sync::Arc;

use anyhow::Result;
use axum::http::StatusCode;
use postrider_core::RelayStore;
use postrider_host::config::{Config, SinkConfig};
use postrider_host::control::Operator;
use postrider_host::{RunningRelay, StartResult};

use crate::access::Role;
use crate::params::Params;
use crate::state::Console;

/// An answer other than success, with its reason for a person.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
pub(crate) struct Refusal(pub(crate) StatusCode, pub(crate) String);

/// Fails with this status.
pub(crate) fn refuse<T>(status: StatusCode, text: impl Into<String>) -> Result<T> {
    Err(Refusal(status, text.into()).into())
}

/// One request.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) console: Arc<Console>,
    pub(crate) config: Arc<Config>,
    pub(crate) started: StartResult,
    pub(crate) role: Role,
    pub(crate) params: Params,
    pub(crate) is_api: bool,
    /// The counts that the menu shows, by path.
    pub(crate) counts: Vec<(&'static str, u64)>,
}

impl Call {
    pub(crate) fn is_operator(&self) -> bool {
        self.role == Role::Operator
    }

    pub(crate) fn find_sink(&self, name: &str) -> Option<&SinkConfig> {
        self.config.sinks.iter().find(|sink| sink.options.name.as_str() == name)
    }

    /// Returns the relay, or fails with the reason why its source is not open.
    pub(crate) fn require_running(&self) -> Result<&RunningRelay> {
        self.started.as_ref().or_else(|reason| {
            refuse(StatusCode::SERVICE_UNAVAILABLE, format!("the relay has not started: {reason}"))
        })
    }

    pub(crate) fn store(&self) -> Result<&RelayStore> {
        Ok(&self.require_running()?.opened.store)
    }

    /// Returns who makes changes for this request.
    pub(crate) fn build_operator(&self) -> Result<Operator<'_>> {
        Ok(Operator {
            opened: &self.require_running()?.opened,
            config: &self.config,
            actor: if self.is_api { "API operator" } else { "console operator" }.to_owned(),
            reason: self.params.get("reason").unwrap_or_default().to_owned(),
        })
    }
}
