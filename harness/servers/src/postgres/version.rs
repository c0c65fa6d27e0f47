//! The versions that tests run against, and where their programs are.
//!
//! Invariant: if the environment names a location, no other location is tried.

use std::path::PathBuf;
use std::process::Command;

use crate::error::{Error, Result};
use crate::programs;

/// Returns the packages of conda-forge that make version 18, and the folder that they go to.
pub fn conda_release() -> ([&'static str; 2], PathBuf) {
    (["postgresql=18.6", "pgvector=0.8.1"], programs::cache_folder("postgresql-18.6"))
}

/// A major version of PostgreSQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Version {
    /// The oldest that Postrider supports, or on a system without it, the oldest that it has.
    V15,
    /// The newest.
    V18,
}

impl Version {
    /// All of them, for tests that run against each.
    pub const ALL: [Self; 2] = [Self::V15, Self::V18];

    /// The major version's number.
    pub fn major(self) -> u32 {
        match self {
            Self::V15 => 15,
            Self::V18 => 18,
        }
    }

    /// The environment variable that names a running server: the URL of a superuser.
    pub fn shared_variable(self) -> &'static str {
        match self {
            Self::V15 => "POSTRIDER_TEST_POSTGRES_15",
            Self::V18 => "POSTRIDER_TEST_POSTGRES_18",
        }
    }

    /// The environment variable that names the folder of this version's programs.
    pub fn programs_variable(self) -> &'static str {
        match self {
            Self::V15 => "POSTRIDER_TEST_POSTGRES_15_BIN",
            Self::V18 => "POSTRIDER_TEST_POSTGRES_18_BIN",
        }
    }

    /// The folder of this version's programs.
    ///
    /// # Errors
    ///
    /// If there is none; the text says how to install it.
    pub fn find_programs(self) -> Result<PathBuf> {
        if let Some(folder) = std::env::var_os(self.programs_variable()) {
            return self.pick_folder(vec![folder.into()]);
        }
        let debians = |major| PathBuf::from(format!("/usr/lib/postgresql/{major}/bin"));
        let folders = match self {
            Self::V15 => {
                let on_path = programs::find("postgres").ok().and_then(|it| it.canonicalize().ok());
                let on_path = on_path.and_then(|program| Some(program.parent()?.to_owned()));
                (15..30).map(debians).chain(on_path).collect()
            }
            Self::V18 => vec![conda_release().1.join("bin"), debians(18)],
        };
        self.pick_folder(folders)
    }

    /// Asks the installed server for its major version, which may be later than [`Self::major`].
    ///
    /// # Errors
    ///
    /// If it is not installed.
    pub fn read_major(self) -> Result<u32> {
        let mut command = Command::new(self.find_program("postgres")?);
        // It prints, for example, `postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)`.
        let text = programs::finish("postgres --version", command.arg("--version"))?;
        let major = text.split(|c: char| !c.is_ascii_digit()).find_map(|word| word.parse().ok());
        major.ok_or_else(|| Error::failed("postgres --version", text))
    }

    /// Returns whether an extension is installed for this version.
    ///
    /// # Errors
    ///
    /// If the version is not installed.
    pub fn has_extension(self, name: &str) -> Result<bool> {
        let mut command = Command::new(self.find_program("pg_config")?);
        let folder = programs::finish("pg_config", command.arg("--sharedir"))?;
        Ok(PathBuf::from(folder.trim()).join(format!("extension/{name}.control")).exists())
    }

    fn pick_folder(self, folders: Vec<PathBuf>) -> Result<PathBuf> {
        let found = folders.into_iter().find(|folder| folder.join("postgres").is_file());
        found.ok_or_else(|| Error::Missing {
            program: format!("PostgreSQL {}", self.major()),
            hint: format!(", or let {} name its bin folder", self.programs_variable()),
        })
    }

    /// One of this version's programs: `psql`, `pg_dump`, `pg_restore`, `pgbench`, ….
    ///
    /// # Errors
    ///
    /// If it is not installed; the text says how to install it.
    pub fn find_program(self, name: &str) -> Result<PathBuf> {
        let program = self.find_programs()?.join(name);
        if program.is_file() { Ok(program) } else { Err(Error::missing(program.to_string_lossy())) }
    }
}
