//! Installs what the chosen steps need, and nothing else. Later steps have no network.

use std::collections::BTreeSet;

use anyhow::Result;

use super::{azure, book, excluded, last_release, packagers, semver, tools};
use crate::workspace::Workspace;
use crate::{clients, process};

/// Something that a step needs, in the order of installation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    /// What builds the C libraries.
    Compilers,
    /// The servers, their clients, and nextest.
    Servers,
    /// A browser, Go, Prometheus and Debezium.
    SlowTests,
    /// The compilers, linters and drivers of `clients/`.
    Clients,
    /// The same, and the migration tools.
    AllClients,
    Deny,
    Book,
    Bicep,
    Packagers,
    /// The source of the last releases, and their crates.
    LastRelease,
    /// The Rust programs of all releases, and their crates.
    Programs,
    SemverChecks,
    /// A project with the oldest accepted rusqlite, and its crates.
    OldestRusqlite,
}

/// Installs what the tests, the lints and the packages need.
pub(crate) fn install_all(workspace: &Workspace) -> Result<()> {
    use Need::{AllClients, Bicep, Book, Compilers, Deny, Packagers, Servers, SlowTests};
    install(workspace, &[Compilers, Servers, SlowTests, AllClients, Deny, Book, Bicep, Packagers])
}

pub(super) fn install<'a>(
    workspace: &Workspace,
    needs: impl IntoIterator<Item = &'a Need>,
) -> Result<()> {
    fetch_crates(workspace)?;
    excluded::fetch(workspace)?;
    for need in BTreeSet::from_iter(needs) {
        match need {
            Need::Compilers => tools::install_compilers()?,
            Need::Servers => {
                tools::install_cargo_command(workspace, "nextest", "0.9.132")?;
                eprintln!("    {}", tools::install_servers()?);
                excluded::build(workspace)?;
            }
            Need::SlowTests => tools::install_for_slow_tests()?,
            Need::Clients => clients::install(workspace, false)?,
            Need::AllClients => clients::install(workspace, true)?,
            Need::Deny => tools::install_cargo_command(workspace, "deny", "0.19.0")?,
            Need::Book => book::install(),
            Need::Bicep => azure::install(),
            Need::Packagers => {
                packagers::install()?;
                packagers::install_kubernetes();
            }
            Need::LastRelease => {
                for release in last_release::list(workspace, last_release::UPGRADED_FROM)? {
                    fetch_crates(&last_release::prepare(workspace, &release.commit)?)?;
                }
            }
            Need::OldestRusqlite => super::rusqlite::prepare(workspace)?,
            Need::Programs => super::programs::prepare(workspace)?,
            Need::SemverChecks => semver::install(workspace)?,
        }
    }
    Ok(())
}

fn fetch_crates(workspace: &Workspace) -> Result<()> {
    process::require("cargo fetch", workspace.cargo().args(["fetch", "--locked"])).map(drop)
}
