//! Decides which hosts may be reached without TLS.
//!
//! Invariant: plain text leaves this host only with `allow_plain = true`.

use std::net::IpAddr;

use postrider_core::{Error, Result, codes};

/// Checks that a connection without TLS may go to `host`.
///
/// `subject` names the setting that holds the host, and `remedy` says how to turn TLS on. The error
/// leaves the host out, because the host may be part of a badly quoted password.
///
/// # Errors
/// `Permanent` unless the host [is loopback](is_loopback) or `allow_plain` is set.
pub fn check_plain_text(subject: &str, host: &str, allow_plain: bool, remedy: &str) -> Result<()> {
    if allow_plain || is_loopback(host) {
        return Ok(());
    }
    Err(Error::permanent(format!("{subject}: plain text (no TLS) to another host is not allowed"))
        .with_remedy(format!("{remedy}, or set allow_plain = true"))
        .with_code(codes::CONFIG_PLAIN_TEXT))
}

/// Returns whether `host` is `localhost` or a loopback address, with or without brackets.
///
/// Names under `.localhost` do not count: some resolvers ask a DNS server for them.
pub fn is_loopback(host: &str) -> bool {
    let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    host.eq_ignore_ascii_case("localhost")
        || bare.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
}

/// Returns a form of `host` for comparisons: lower case, and `localhost` for all of loopback.
pub fn normalize_host(host: &str) -> String {
    if is_loopback(host) { "localhost".to_owned() } else { host.to_ascii_lowercase() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_text_goes_to_loopback_or_needs_permission() {
        let check = |host, allow_plain| check_plain_text("url", host, allow_plain, "use tls://");
        for host in ["localhost", "LocalHost", "127.8.0.1", "::1", "[::1]", "[::ffff:127.0.0.1]"] {
            check(host, false).expect(host);
        }
        for host in ["db.localhost", "localhost.example", "127.0.0.1.example", "0.0.0.0", "[::]"] {
            let text = check(host, false).expect_err(host).to_string();
            assert!(text.ends_with("use tls://, or set allow_plain = true"), "{text}");
            assert!(!text.contains(host), "{text}");
            check(host, true).expect(host);
        }
    }
}
