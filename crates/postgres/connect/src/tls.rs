//! Builds the rustls configuration for each `sslmode`.
//!
//! What lives here: the modes of `sslmode`, and the settings of a connection for each. What does
//! not: which mode a host gets by default (`address.rs`), and error texts (`error.rs`).
//! Invariant: no mode falls back to plain text, and only `require`, which must be asked for by
//! name, takes a certificate unseen.

use postrider_core::{Error, Result};
use postrider_transport::TlsConfig;
use postrider_transport::tls::{self, ClientConfig, Verify};

use crate::dialects::normalise;

/// Whether TLS is used, and how the server's certificate is verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    /// Plain text.
    Disable,
    /// Encrypted; whoever answers is believed.
    Require,
    /// From a known authority, for any name.
    VerifyCa,
    /// From a known authority, for this host.
    VerifyFull,
}

impl TlsMode {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        match &*normalise(text) {
            "disable" => Ok(Self::Disable),
            "require" | "noverify" => Ok(Self::Require),
            "verifyca" => Ok(Self::VerifyCa),
            "verifyfull" => Ok(Self::VerifyFull),
            "prefer" | "allow" => Err(Error::permanent(
                "url: sslmode=prefer and sslmode=allow can silently fall back to plain text; use \
                 verify-full, verify-ca, require or disable",
            )),
            _ => Err(Error::permanent(
                "url: sslmode: expected verify-full, verify-ca, require or disable",
            )),
        }
    }
}

/// The name of PostgreSQL's protocol. A server that is greeted by TLS at once
/// (`sslnegotiation=direct`) demands it; others take no notice.
const PROTOCOL: &[u8] = b"postgresql";

/// The settings of connections of this mode. Reads the files.
pub(crate) fn build_client_config(mode: TlsMode, files: &TlsConfig) -> Result<ClientConfig> {
    let mut config = match mode {
        // The driver wants settings even where it never starts TLS. These read no file.
        TlsMode::Disable => tls::load(&TlsConfig::default(), Verify::Nothing),
        TlsMode::Require => tls::load(files, Verify::Nothing),
        TlsMode::VerifyCa => tls::load(files, Verify::Authority),
        TlsMode::VerifyFull => tls::load(files, Verify::Full),
    }?;
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    Ok(config)
}
