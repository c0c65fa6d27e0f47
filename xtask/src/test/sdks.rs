//! What tests take from npm: Microsoft's clients of Service Bus and Cosmos DB, axe-core, and a
//! client of server-sent events.
//!
//! Invariant: what is installed is what the lock file says.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use postrider_servers::{cache_folder, cosmos_sdk, servicebus_sdk};

use super::tools;
use crate::process;

/// What npm installs for one client, to the last hash.
type NpmFiles = [(&'static str, &'static str); 2];

const SERVICE_BUS: NpmFiles = [
    (
        "package.json",
        include_str!("../../../crates/demo/servicebus-emulator/tests/sdk/package.json"),
    ),
    (
        "package-lock.json",
        include_str!("../../../crates/demo/servicebus-emulator/tests/sdk/package-lock.json"),
    ),
];
const COSMOS: NpmFiles = [
    ("package.json", include_str!("../../../crates/stores/cosmos/tests/sdk/package.json")),
    (
        "package-lock.json",
        include_str!("../../../crates/stores/cosmos/tests/sdk/package-lock.json"),
    ),
];
const AXE: NpmFiles = [
    ("package.json", include_str!("../../../crates/cli/tests/axe/package.json")),
    ("package-lock.json", include_str!("../../../crates/cli/tests/axe/package-lock.json")),
];
/// The console's tests look in this folder of the cache.
const AXE_FOLDER: &str = "axe-core-4.14.2";

const FEED_READERS: NpmFiles = [
    ("package.json", include_str!("../../../crates/cli/tests/readers/package.json")),
    ("package-lock.json", include_str!("../../../crates/cli/tests/readers/package-lock.json")),
];
/// The tests of `postrider serve` look for their clients in this folder of the cache.
const FEED_READERS_FOLDER: &str = "feed-readers";
const FEED_READERS_IN_PYTHON: &str =
    include_str!("../../../crates/cli/tests/readers/requirements.txt");

/// Installs Node.js and those that are missing.
pub(super) fn install() -> Result<()> {
    tools::install_programs(&[(&["node"], "nodejs"), (&["npm"], "npm")])?;
    if servicebus_sdk::Sdk::JavaScript.find_program().is_err() {
        install_npm_packages(&servicebus_sdk::Sdk::JavaScript.folder(), &SERVICE_BUS)?;
    }
    if cosmos_sdk::Sdk::JavaScript.find_program().is_err() {
        install_npm_packages(&cosmos_sdk::Sdk::JavaScript.folder(), &COSMOS)?;
    }
    let axe = cache_folder(AXE_FOLDER);
    if !axe.join("node_modules/axe-core/axe.min.js").is_file() {
        install_npm_packages(&axe, &AXE)?;
    }
    let readers = cache_folder(FEED_READERS_FOLDER);
    let lock_file = std::fs::read_to_string(readers.join(FEED_READERS[1].0)).unwrap_or_default();
    if lock_file != FEED_READERS[1].1 || !readers.join("node_modules/eventsource").is_dir() {
        install_npm_packages(&readers, &FEED_READERS)?;
    }
    tools::install_python_packages(&readers.join("python"), FEED_READERS_IN_PYTHON)
}

fn install_npm_packages(folder: &Path, files: &NpmFiles) -> Result<()> {
    std::fs::create_dir_all(folder).context("make a folder for npm")?;
    for (name, text) in files {
        std::fs::write(folder.join(name), text).with_context(|| format!("write {name}"))?;
    }
    let mut npm = Command::new("npm");
    // No package's own script is run: none of these needs one.
    npm.args(["ci", "--ignore-scripts", "--no-audit", "--no-fund", "--omit=optional"]);
    process::require("npm ci", npm.current_dir(folder)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_file_and_the_folder_are_of_the_same_version_and_no_registry_is_named() {
        for (package, folder, files) in [
            (servicebus_sdk::NPM_PACKAGE, servicebus_sdk::Sdk::JavaScript.folder(), SERVICE_BUS),
            (cosmos_sdk::NPM_PACKAGE, cosmos_sdk::Sdk::JavaScript.folder(), COSMOS),
            ("axe-core@4.14.2", cache_folder(AXE_FOLDER), AXE),
        ] {
            let (name, version) = package.rsplit_once('@').expect("it has a version");
            for (file, text) in files {
                assert!(text.contains(&format!("\"{name}\": \"{version}\"")), "{file}");
                assert!(!text.contains("\"resolved\""), "{file}");
            }
            assert!(folder.to_string_lossy().ends_with(version));
        }
    }
}
