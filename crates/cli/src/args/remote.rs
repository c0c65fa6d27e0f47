//! The flags with which `status` queries a running relay instead of the database.
//!
//! Invariant: the token is not a flag, because every user of a host can read command lines.

use std::path::PathBuf;

use clap::Args;

/// The URL of the relay to query, and the certificate authorities to trust.
#[derive(Debug, Args)]
pub(crate) struct RemoteArgs {
    /// Get the status from the relay at this URL, not from the database; set POSTRIDER_TOKEN if the
    /// relay needs a token
    #[arg(long, value_name = "URL", conflicts_with = "group")]
    pub(crate) url: Option<url::Url>,
    /// With --url: trust only the certificate authorities in this PEM file
    #[arg(long, value_name = "FILE", requires = "url")]
    pub(crate) ca_file: Option<PathBuf>,
}
