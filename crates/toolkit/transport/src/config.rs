//! The TLS settings that all network adapters share.
//!
//! Invariant: by default only the system's authorities are trusted, and plain text stays on this
//! host.

use std::path::PathBuf;

use postrider_core::{Error, Result};
use postrider_settings::Settings;

/// Which servers a connection trusts, how the client proves itself, and where plain text may go.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct TlsConfig {
    /// PEM file with the CA certificates to trust. They replace the system's CA certificates, which
    /// are the default.
    pub ca_file: Option<PathBuf>,
    /// Trusts the system's certificate authorities in addition to those in `ca_file`.
    pub system_roots: bool,
    /// PEM file with this client's certificate. Needs `client_key_file`.
    pub client_certificate_file: Option<PathBuf>,
    /// PEM file with the private key of `client_certificate_file`.
    pub client_key_file: Option<PathBuf>,
    /// Allows connections without TLS to hosts other than loopback.
    pub allow_plain: bool,
}

impl TlsConfig {
    /// Checks that the settings fit together. Reads no file.
    ///
    /// # Errors
    /// `Permanent` if only one of the client's certificate and key is given.
    pub fn check(&self) -> Result<()> {
        if self.client_certificate_file.is_some() != self.client_key_file.is_some() {
            return Err(Error::permanent(
                "client_certificate_file and client_key_file must be used together",
            )
            .with_remedy("set both or neither")
            .with_key("client_certificate_file"));
        }
        Ok(())
    }
}
