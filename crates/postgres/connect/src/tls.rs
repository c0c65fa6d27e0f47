//! Builds the rustls configuration for each `sslmode`.
//!
//! Invariant: no mode falls back to plain text. Only `require` accepts an unverified certificate,
//! and it is never the default.

use postrider_core::Result;
use postrider_transport::TlsConfig;
use postrider_transport::connection_string::url_error;
use postrider_transport::tls::{self, ClientConfig, Verify};

use crate::dialects::normalise;

/// Whether TLS is used, and how the server's certificate is verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    /// Plain text.
    Disable,
    /// TLS, with any certificate.
    Require,
    /// TLS, with a certificate that a trusted authority issued for any host.
    VerifyCa,
    /// TLS, with a certificate that a trusted authority issued for this host.
    VerifyFull,
}

impl TlsMode {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        match &*normalise(text) {
            "disable" => Ok(Self::Disable),
            "require" | "noverify" => Ok(Self::Require),
            "verifyca" => Ok(Self::VerifyCa),
            "verifyfull" => Ok(Self::VerifyFull),
            "prefer" | "allow" => Err(url_error(
                "sslmode=prefer and sslmode=allow can silently fall back to plain text",
            )
            .with_remedy("use verify-full, verify-ca, require or disable")),
            _ => Err(url_error("sslmode: expected verify-full, verify-ca, require or disable")),
        }
    }
}

/// PostgreSQL's ALPN protocol name. A server requires it with `sslnegotiation=direct`, and accepts
/// it otherwise.
const PROTOCOL: &[u8] = b"postgresql";

/// Reads the certificate files, and returns the rustls configuration for `mode`.
pub(crate) fn build_client_config(mode: TlsMode, files: &TlsConfig) -> Result<ClientConfig> {
    let mut config = match mode {
        // Every `Login` holds a configuration, even if it never starts TLS. The default settings
        // read no file.
        TlsMode::Disable => tls::load(&TlsConfig::default(), Verify::Nothing),
        TlsMode::Require => tls::load(files, Verify::Nothing),
        TlsMode::VerifyCa => tls::load(files, Verify::Authority),
        TlsMode::VerifyFull => tls::load(files, Verify::Full),
    }?;
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    Ok(config)
}
