//! Who may see what at the admin listener.
//!
//! What lives here: tokens, and the role of a request. What does not: the checks of `Host` and
//! `Origin` (`postrider-http`).
//! Invariant: the client's address gives no rights, because a local proxy forwards for anybody.

use axum::http::{HeaderMap, header};
use postrider_core::Secret;
use sha2::{Digest, Sha256};

use crate::config::AdminConfig;

/// What a request may do. Each role includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// Sees whether the relay is alive and ready.
    Anonymous,
    /// Also sees reasons and metrics.
    Viewer,
    /// May do everything.
    Operator,
}

/// Returns the role of the request with these headers.
pub(super) fn find_role(config: &AdminConfig, headers: &HeaderMap) -> Role {
    let keys = &config.keys;
    if !config.has_tokens() && !config.is_exposed() {
        return Role::Operator;
    }
    // The time that it takes to compare two hashes says nothing about the token.
    let Some(given) = read_bearer_token(headers).map(Sha256::digest) else {
        return Role::Anonymous;
    };
    let is_given = |token: &Secret| Sha256::digest(token.expose()) == given;
    [(&keys.operator_token, Role::Operator), (&keys.viewer_token, Role::Viewer)]
        .into_iter()
        .find(|(token, _)| token.as_ref().is_some_and(is_given))
        .map_or(Role::Anonymous, |(_, role)| role)
}

fn read_bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim_start())
}
