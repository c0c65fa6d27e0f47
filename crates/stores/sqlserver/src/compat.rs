//! Names of earlier releases, so that programs written against them still compile.

use std::path::PathBuf;

pub use postrider_core::{Handled, InboxOptions, OnDuplicate};

use crate::SqlServerConfig;

#[deprecated(note = "renamed to `SqlServerConfig`")]
pub type SqlServerOptions = SqlServerConfig;

impl SqlServerConfig {
    /// Trusts the authorities in `file` beside the system's.
    #[deprecated(note = "use `tls(TlsConfig::new().ca_file(file).system_roots(true))`")]
    #[must_use]
    pub fn ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.tls = self.tls.ca_file(file).system_roots(true);
        self
    }
}
