//! The versions that tests run against, and where their programs are.

use std::path::PathBuf;

use crate::error::{Error, Result};
use crate::programs;

/// A server that speaks MySQL's protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Version {
    /// MySQL 8.0, the oldest that Postrider supports.
    V8,
    /// MySQL 8.4, the release with long-term support.
    V84,
    /// MySQL 9.
    V9,
    /// The system's MariaDB.
    MariaDb,
    /// The MariaDB 11 of Debian 13, unpacked in the cache folder.
    MariaDb11,
}

/// Returns whether MariaDB stands in for MySQL, which only micromamba can install.
pub fn is_stand_in() -> bool {
    !Version::V9.is_installed() && programs::find("micromamba").is_err()
}

/// Returns the folder into which the packages of MariaDB 11 are unpacked.
pub fn locate_mariadb_11() -> PathBuf {
    programs::cache_folder("mariadb-11")
}

impl Version {
    /// All of them, for tests that run against each.
    pub const ALL: [Self; 5] = [Self::V8, Self::V84, Self::V9, Self::MariaDb, Self::MariaDb11];

    /// Returns whether it is MariaDB, and not MySQL.
    pub fn is_mariadb(self) -> bool {
        matches!(self, Self::MariaDb | Self::MariaDb11)
    }

    /// The environment variable that names a running server: `mysql://root@IP:PORT/mysql`.
    pub fn shared_variable(self) -> &'static str {
        match self {
            Self::V8 => "POSTRIDER_TEST_MYSQL_8",
            Self::V84 => "POSTRIDER_TEST_MYSQL_8_4",
            Self::V9 => "POSTRIDER_TEST_MYSQL_9",
            Self::MariaDb => "POSTRIDER_TEST_MARIADB",
            Self::MariaDb11 => "POSTRIDER_TEST_MARIADB_11",
        }
    }

    /// Returns its release in conda-forge and the folder for it, unless it comes from Debian.
    pub fn conda_release(self) -> Option<(&'static str, PathBuf)> {
        let release = match self {
            Self::V8 => "8.0.33",
            Self::V84 => "8.4.2",
            Self::V9 => "9.6.0",
            Self::MariaDb | Self::MariaDb11 => return None,
        };
        Some((release, programs::cache_folder(&format!("mysql-{release}"))))
    }

    /// Returns whether the server and its clients are there.
    pub fn is_installed(self) -> bool {
        ["mysqld", "mysql", "mysqldump"].iter().all(|name| self.find_program(name).is_ok())
    }

    /// Finds a program by MySQL's name for it: `mysqld`, `mysql` or `mysqldump`.
    ///
    /// # Errors
    ///
    /// If it is not installed; the text says how to install it.
    pub fn find_program(self, name: &str) -> Result<PathBuf> {
        let mariadb_name = name.replace("mysql", "mariadb").replace("dump", "-dump");
        let program = match self.conda_release() {
            Some((_, folder)) => folder.join("bin").join(name),
            None if self == Self::MariaDb => return programs::find(&mariadb_name),
            None if name == "mysqld" => locate_mariadb_11().join("usr/sbin/mariadbd"),
            None => locate_mariadb_11().join("usr/bin").join(mariadb_name),
        };
        if program.is_file() { Ok(program) } else { Err(Error::missing(program.to_string_lossy())) }
    }

    pub(super) fn or_stand_in(self) -> Self {
        if is_stand_in() && !self.is_mariadb() { Self::MariaDb } else { self }
    }
}
