//! Tokens and sessions, which decide the role of a request to the admin listener.
//!
//! Invariant: the client's address gives no rights, because a local proxy forwards for anybody.

use std::time::Duration;

use axum::http::HeaderMap;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use hmac::{Hmac, KeyInit, Mac};
use postrider_core::{Secret, Timestamp};
use postrider_host::config::AdminConfig;
use postrider_http::read_bearer_token;
use sha2::{Digest, Sha256};

/// How long a browser stays signed in: as long as an operator's long work shift.
pub(crate) const SESSION_LIFE: Duration = Duration::from_secs(12 * 60 * 60);

/// What a request may do. Each role includes the rights of the roles listed before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    /// Sees whether the relay is alive and ready.
    Anonymous,
    /// Also sees why the relay is not ready, the metrics, and the console without payloads.
    Viewer,
    /// May do everything.
    Operator,
}

/// Returns the role of the request with these headers.
pub(crate) fn find_role(config: &AdminConfig, headers: &HeaderMap) -> Role {
    if !config.has_tokens() && !config.is_exposed() {
        return if config.keys.trust_local_users { Role::Operator } else { Role::Viewer };
    }
    read_bearer_token(headers).map_or(Role::Anonymous, |given| find_role_of_token(config, given))
}

fn find_role_of_token(config: &AdminConfig, given: &str) -> Role {
    // Compare hashes, so that the time of the comparison reveals nothing about the token.
    let given = Sha256::digest(given);
    select_role(config, |token| Sha256::digest(token.expose()) == given)
}

fn select_role(config: &AdminConfig, is_proven: impl Fn(&Secret) -> bool) -> Role {
    let keys = &config.keys;
    [(&keys.operator_token, Role::Operator), (&keys.viewer_token, Role::Viewer)]
        .into_iter()
        .find(|(token, _)| token.as_ref().is_some_and(&is_proven))
        .map_or(Role::Anonymous, |(_, role)| role)
}

/// Returns a session cookie's value if the token is valid: the expiry time, signed with that token.
///
/// Every relay with the same token accepts the session, and changing the token ends it.
pub(crate) fn start_session(config: &AdminConfig, token: &str, now: Timestamp) -> Option<String> {
    let end = now.plus(SESSION_LIFE).as_millis();
    let signature = BASE64.encode(sign_session(token, end).finalize().into_bytes());
    (find_role_of_token(config, token) != Role::Anonymous).then(|| format!("{end}.{signature}"))
}

/// Verifies a session from [`start_session`], and returns its role.
pub(crate) fn find_role_of_session(config: &AdminConfig, session: &str, now: Timestamp) -> Role {
    let (end, signature) = session.split_once('.').unwrap_or_default();
    let end = end.parse().unwrap_or(0);
    let signature = BASE64.decode(signature).unwrap_or_default();
    select_role(config, |token| {
        now.as_millis() < end && sign_session(token.expose(), end).verify_slice(&signature).is_ok()
    })
}

fn sign_session(token: &str, end: u64) -> Hmac<Sha256> {
    let mac = Hmac::new_from_slice(token.as_bytes()).expect("HMAC takes keys of any length");
    mac.chain_update(format!("postrider console session until {end}"))
}
