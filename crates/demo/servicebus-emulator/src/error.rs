//! The errors of configuring and starting the emulator.
//!
//! Invariant: no error message holds an access key or a payload.

/// Why an emulator was not started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration can't be read.
    #[error("the configuration can't be read")]
    Syntax(#[source] Box<toml::de::Error>),
    /// The configuration has an invalid name or value.
    #[error("{name}: {problem}")]
    Config {
        /// The name of the entity or the setting.
        name: String,
        /// What is wrong with the entity or the setting.
        problem: String,
    },
    /// The address can't be bound.
    #[error("listen at {address}")]
    Listen {
        /// The address.
        address: std::net::SocketAddr,
        /// The operating system's error.
        #[source]
        source: std::io::Error,
    },
    /// The data file can't be used.
    #[error("data {}: {problem}", .path.display())]
    Data {
        /// The file.
        path: std::path::PathBuf,
        /// The operation that failed, or what is wrong with the file.
        problem: &'static str,
        /// SQLite's error, if there is one.
        #[source]
        source: Option<rusqlite::Error>,
    },
}

/// The result of configuring or starting an emulator.
pub type Result<T, E = Error> = std::result::Result<T, E>;
