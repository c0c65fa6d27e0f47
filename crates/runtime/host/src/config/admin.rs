//! `[admin]`: where the listener is, and the rules for its tokens.
//!
//! Invariant: tokens cross the network in plain text only with `allow_plain = true`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use postrider_core::{Error, Result, Secret};
use postrider_http::check_token;
use postrider_settings::find_choice;
use postrider_transport::check_plain_text;

use super::sections::ListenConfig;
use super::typed::parse_listen;

/// The listener's default address.
pub const USUAL: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9180);

/// Where the listener is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listen {
    /// Port 9180 on loopback, or a free port if 9180 is taken.
    Usual,
    /// Exactly this address. It is an error if the address is taken.
    At(SocketAddr),
    /// No listener.
    Off,
}

/// `[admin]`, checked.
#[derive(Clone)]
pub struct AdminConfig {
    /// Where the listener is.
    pub listen: Listen,
    /// The settings of `[admin]` as the file gives them.
    pub keys: ListenConfig,
}

impl AdminConfig {
    /// Checks the settings of `[admin]`. An error names the wrong setting.
    pub(super) fn new(mut keys: ListenConfig) -> Result<Self> {
        keys.viewer_token.iter_mut().chain(&mut keys.operator_token).for_each(trim_token);
        check_tokens(&keys)?;
        check_listener(&keys.hosts, &keys.certificate_file, &keys.key_file)?;
        let mut config = Self { listen: Listen::Usual, keys };
        match config.keys.listen.clone().as_deref() {
            None => {}
            Some(text) if find_choice(text, ["off"]).is_some() => config.listen = Listen::Off,
            Some(text) => {
                let refuse = |error: Error| {
                    let remedy = format!("{}, or \"off\"", error.remedy().unwrap_or_default());
                    Error::for_setting("listen", error.problem()).with_remedy(remedy)
                };
                config.set_address(parse_listen(text).map_err(refuse)?)?;
            }
        }
        Ok(config)
    }

    /// Sets the listener's address. Fails if tokens would then cross the network without TLS,
    /// unless `allow_plain` is set.
    pub fn set_address(&mut self, address: SocketAddr) -> Result<()> {
        if self.has_tokens() && !self.has_tls() {
            check_plain_listener(address, self.keys.allow_plain)?;
        }
        self.listen = Listen::At(address);
        Ok(())
    }

    /// Returns whether `viewer_token` or `operator_token` is set.
    pub fn has_tokens(&self) -> bool {
        self.keys.viewer_token.is_some() || self.keys.operator_token.is_some()
    }

    /// Returns whether the listener has a certificate.
    pub fn has_tls(&self) -> bool {
        self.keys.certificate_file.is_some()
    }

    /// Returns whether the listener is limited to loopback. This is also true if the listener is
    /// off.
    pub fn is_on_loopback(&self) -> bool {
        !matches!(self.listen, Listen::At(address) if !address.ip().to_canonical().is_loopback())
    }

    /// Returns whether `local_console` lets a client at this address use the console without TLS.
    /// The rest of `127.0.0.0/8` does not count, because a service mesh may forward other hosts'
    /// requests from there.
    pub fn is_local_client(&self, client: IpAddr) -> bool {
        let local = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
        self.keys.local_console && local.contains(&client.to_canonical())
    }

    /// Returns whether other hosts can reach the listener, directly or through a proxy whose name
    /// is in `hosts`.
    pub fn is_exposed(&self) -> bool {
        self.listen != Listen::Off && (!self.is_on_loopback() || !self.keys.hosts.is_empty())
    }
}

/// Refuses a listener without TLS that other hosts can reach, unless `allow_plain` is set.
pub(super) fn check_plain_listener(address: SocketAddr, allow_plain: bool) -> Result<()> {
    let remedy = "set certificate_file and key_file, or listen on 127.0.0.1 behind a TLS proxy";
    check_plain_text("listen", &address.ip().to_string(), allow_plain, remedy)
        .map_err(|error| error.with_key("listen"))
}

/// Checks the settings that `[admin]` and `[serve]` both have: the host names, and that the
/// certificate and its private key are set together.
pub(super) fn check_listener(
    hosts: &[String],
    certificate_file: &Option<PathBuf>,
    key_file: &Option<PathBuf>,
) -> Result<()> {
    if certificate_file.is_some() != key_file.is_some() {
        let error = Error::permanent("certificate_file and key_file must be set together");
        return Err(error.with_remedy("set both or neither").with_key("certificate_file"));
    }
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    if let Some(host) = hosts.iter().find(|host| !host.chars().all(is_in_name)) {
        let remedy = if host.contains([':', '/']) {
            "remove the scheme and the port"
        } else {
            "use ASCII letters (or the xn-- form), digits, - and ., with commas between names"
        };
        let text = format!("{host:?} is not a host name");
        return Err(Error::for_setting("hosts", text).with_remedy(remedy));
    }
    Ok(())
}

/// Removes the spaces that `echo` or an editor left around a token. A valid token has no spaces.
pub(super) fn trim_token(token: &mut Secret) {
    let trimmed = Secret::new(token.expose().trim());
    *token = token.file().into_iter().fold(trimmed, Secret::with_file);
}

fn check_tokens(keys: &ListenConfig) -> Result<()> {
    let ListenConfig { viewer_token, operator_token, .. } = keys;
    for (key, token) in [("viewer_token", viewer_token), ("operator_token", operator_token)] {
        let Some(token) = token else { continue };
        check_token(token.expose())
            .map_err(|(problem, remedy)| Error::for_setting(key, problem).with_remedy(remedy))?;
    }
    if operator_token.is_some() && operator_token == viewer_token {
        let error = Error::permanent("operator_token: is the same as viewer_token");
        let remedy = "use a different token for each role";
        return Err(error.with_remedy(remedy).with_key("operator_token"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_console_is_not_for_other_hosts_or_a_service_mesh() {
        let admin = AdminConfig::new(ListenConfig::default().local_console(true)).unwrap();
        let is_local = |text: &str| admin.is_local_client(text.parse().unwrap());
        assert_eq!(["127.0.0.1", "::1", "::ffff:127.0.0.1"].map(is_local), [true; 3]);
        assert_eq!(["192.0.2.1", "2001:db8::1", "127.0.0.6"].map(is_local), [false; 3]);
    }
}
