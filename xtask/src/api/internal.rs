//! The crates that only our own crates depend on. Their recorded API keeps what releases offered,
//! and does not grow.

use std::collections::BTreeSet;

pub(super) const REMEDY: &str = "these items are new in an internal crate. Mark them \
    #[doc(hidden)], so that no release promises them (CONTRIBUTING.md)\n";

/// Each internal crate, with its items that users meet through a re-export. Those may still grow.
const CRATES: [(&str, &[&str]); 10] = [
    ("postrider_adapter", &[]),
    ("postrider_host", &["Fleet", "FleetHandle", "Reason", "Route", "RouteHandle", "RouteOptions"]),
    ("postrider_http", &[]),
    ("postrider_kinds", &[]),
    ("postrider_postgres_connect", &["codes"]),
    ("postrider_postgres_replication", &[]),
    ("postrider_postgres_session", &[]),
    ("postrider_recorder", &[]),
    ("postrider_settings", &[]),
    (
        "postrider_transport",
        &["AccessToken", "Audience", "AuthConfig", "AuthMethod", "Credential", "TlsConfig"],
    ),
];

/// Returns whether this line for `rust.txt` would freeze an internal item that no release has.
pub(super) fn is_new(promise: &str, released: &BTreeSet<&str>) -> bool {
    let Some((name, rest)) = promise.split_once("::") else { return false };
    let item = rest.split([':', ' ']).next().unwrap_or_default();
    let is_internal = CRATES.iter().any(|(one, public)| *one == name && !public.contains(&item));
    is_internal && !released.contains(promise)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unreleased_item_that_users_do_not_meet_must_be_hidden() {
        let released = BTreeSet::from(["postrider_transport::Old"]);
        assert!(is_new("postrider_transport::New", &released));
        assert!(is_new("postrider_transport::Old::new () -> Self", &released));
        assert!(!is_new("postrider_transport::Old", &released));
        assert!(!is_new("postrider_transport::TlsConfig::new () -> Self", &released));
        assert!(!is_new("postrider_core::New", &released));
    }
}
