//! The versions that tests run against, and where their programs are.

use std::path::PathBuf;

use crate::error::{Error, Result};
use crate::programs;

/// A server that speaks MySQL's protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Version {
    /// MySQL 8.0, the oldest that Postrider supports.
    V8,
    /// MySQL 9.
    V9,
    /// Debian's MariaDB.
    MariaDb,
}

/// Returns whether MariaDB stands in for MySQL, which only micromamba can install.
pub fn is_stand_in() -> bool {
    !Version::V9.is_installed() && programs::find("micromamba").is_err()
}

impl Version {
    /// All of them, for tests that run against each.
    pub const ALL: [Self; 3] = [Self::V8, Self::V9, Self::MariaDb];

    /// The environment variable that names a running server: `mysql://root@IP:PORT/mysql`.
    pub fn shared_variable(self) -> &'static str {
        match self {
            Self::V8 => "POSTRIDER_TEST_MYSQL_8",
            Self::V9 => "POSTRIDER_TEST_MYSQL_9",
            Self::MariaDb => "POSTRIDER_TEST_MARIADB",
        }
    }

    /// Returns its release in conda-forge and the folder for it, unless it comes from Debian.
    pub fn conda_release(self) -> Option<(&'static str, PathBuf)> {
        let release = match self {
            Self::V8 => "8.0.33",
            Self::V9 => "9.6.0",
            Self::MariaDb => return None,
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
        let Some((_, folder)) = self.conda_release() else {
            return programs::find(&name.replace("mysql", "mariadb").replace("dump", "-dump"));
        };
        let program = folder.join("bin").join(name);
        if program.is_file() { Ok(program) } else { Err(Error::missing(program.to_string_lossy())) }
    }

    pub(super) fn or_stand_in(self) -> Self {
        if is_stand_in() { Self::MariaDb } else { self }
    }
}
