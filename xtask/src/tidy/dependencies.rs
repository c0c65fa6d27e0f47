//! The audit list names every crate that goes into the product.
//!
//! What lives here: comparing docs/dependencies.md with the tree of dependencies. What does not:
//! licences and second versions (`deny.toml`).
//! Invariant: a new crate, or a new version of a sensitive one, fails until somebody lists it.

use std::collections::BTreeSet;

use super::finding::Finding;
use crate::workspace::TextFile;

const PAGE: &str = "docs/dependencies.md";

/// Compares the page with `tree`, which has one `name vVERSION` a line.
///
/// From its first section on, the page quotes only crates: as `name@VERSION`, or as `name` where
/// every version is allowed.
pub(super) fn check(files: &[TextFile], tree: &str) -> Vec<Finding> {
    let page = files.iter().find(|file| file.path == PAGE).map_or("", |file| &file.text);
    let lists = page.split_once("\n## ").map_or("", |(_, lists)| lists);
    let listed: BTreeSet<&str> = lists.split('`').skip(1).step_by(2).collect();
    let mut unused = listed.clone();
    let mut remedies = BTreeSet::new();
    for (name, version) in tree.lines().filter_map(parse_foreign_crate) {
        let exact = format!("{name}@{version}");
        if let Some(entry) = listed.get(exact.as_str()).or_else(|| listed.get(name)) {
            unused.remove(entry);
        } else {
            remedies.insert(format!("{exact} is not listed; see what it handles, and add it"));
        }
    }
    remedies.extend(unused.iter().map(|entry| format!("{entry} is no longer used; remove it")));
    remedies.into_iter().map(|remedy| Finding::new(PAGE, 1, "audit list", remedy)).collect()
}

/// Returns `None` for a crate of this workspace, which cargo prints with its folder.
fn parse_foreign_crate(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = line.split_once(" v").filter(|_| !line.contains(['/', '\\']))?;
    Some((name, rest.split(' ').next()?))
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn a_new_crate_a_new_sensitive_version_and_a_removed_crate_are_found() {
        let page = [sample(PAGE, "Run `tidy`.\n## Lists\n`rustls@0.23.1`, `slab`")];
        for (tree, findings) in [
            ("rustls v0.23.1 (*)\nslab v9.0.0\n\npostrider v0.1.0 (/a)", 0),
            ("rustls v0.23.1\nslab v9.0.0\npostrider-lookalike v1.0.0 (proc-macro)", 1),
            ("rustls v0.23.2\nslab v9.0.0", 2),
            ("rustls v0.23.1", 1),
        ] {
            assert_eq!(check(&page, tree).len(), findings, "{tree}");
        }
    }
}
