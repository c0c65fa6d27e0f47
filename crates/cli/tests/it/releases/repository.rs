//! What users take from the source tree itself: migrations and cargo features.

use sha2::{Digest, Sha256};

use super::build::{list_sources, read_source};
use super::frozen::{Lines, assert_kept, compare};

/// Scripts without a number run in every upgrade, and may change with the schema's version. A
/// migration that no upgrade needs may leave the tree; each store's tests compare the catalogues.
#[test]
#[ignore = "needs: releases"]
fn no_released_migration_has_changed() {
    let mut lines = Lines::new();
    for path in list_sources("crates/stores") {
        let name = path.split_once("/migrations/").unwrap_or_default().1;
        if name.starts_with(|first: char| first.is_ascii_digit()) {
            let digest = Sha256::digest(read_source(&path).expect("a migration"));
            let bytes: Vec<_> = digest.iter().map(|byte| format!("{byte:02x}")).collect();
            lines.insert(format!("{path} {}", bytes.concat()));
        }
    }
    let is_retired = |line: &str| read_source(line.split(' ').next().unwrap_or(line)).is_none();
    let report = compare("migrations", "", &lines, is_retired);
    assert!(
        report.is_empty(),
        "\n{report}\nA released migration was edited, but databases have run it already. \
         Restore the file, and make the change in a new migration."
    );
}

#[test]
#[ignore = "needs: releases"]
fn cargo_features_are_kept() {
    let mut lines = Lines::new();
    for folder in ["cli", "postrider"] {
        let text = read_source(&format!("crates/{folder}/Cargo.toml")).expect("a manifest");
        let manifest: toml::Table = text.parse().expect("TOML");
        let package = manifest["package"]["name"].as_str().expect("a name");
        let features = manifest["features"].as_table().expect("features");
        lines.extend(features.keys().map(|name| format!("{package}/{name}")));
        for group in ["default", "full"] {
            let enabled = list_enabled(features, group).into_iter();
            lines.extend(enabled.map(|name| format!("{package}/{group} enables {name}")));
        }
    }
    assert_kept(&compare("features", "", &lines, |_| false));
}

fn list_enabled<'a>(features: &'a toml::Table, feature: &str) -> Vec<&'a str> {
    let direct = features.get(feature).and_then(toml::Value::as_array).into_iter().flatten();
    let own = direct.filter_map(toml::Value::as_str).filter(|name| features.contains_key(*name));
    own.flat_map(|name| [vec![name], list_enabled(features, name)].concat()).collect()
}
