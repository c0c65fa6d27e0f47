//! The files of a crate do not import each other in a circle.
//!
//! What lives here: finding the circles. What does not: what counts as an import (`modules.rs`),
//! and edges between crates (`edges.rs`).
//! Invariant: a crate has an order of files in which each file uses only earlier ones.

use std::collections::BTreeSet;

use super::finding::Finding;
use super::modules::{Crate, read_crates};
use crate::workspace::TextFile;

/// Reports each group of files that reach each other, with the imports among them.
pub(super) fn find_circles(files: &[TextFile]) -> Vec<Finding> {
    read_crates(files).iter().flat_map(check_crate).collect()
}

fn check_crate(tree: &Crate<'_>) -> Vec<Finding> {
    let imports = tree.list_imports();
    let find_reachable = |start: usize| {
        let mut reached = BTreeSet::new();
        let mut open = vec![start];
        while let Some(from) = open.pop() {
            let targets = imports.range((from, 0)..(from + 1, 0)).map(|((_, to), _)| *to);
            open.extend(targets.filter(|to| reached.insert(*to)));
        }
        reached
    };
    let reachable: Vec<_> = (0..tree.sources.len()).map(find_reachable).collect();
    let path = |index: usize| tree.sources[index].file.path.as_str();
    let short = |index: usize| &path(index)[tree.folder.len() + "/src/".len()..];
    let mut findings = Vec::new();
    for (file, reached) in reachable.iter().enumerate() {
        let circle: Vec<_> = reached.iter().filter(|at| reachable[**at].contains(&file)).collect();
        if circle.first() != Some(&&file) {
            continue;
        }
        let mut remedy = format!(
            "{} files import each other; move what they share to a file below them",
            circle.len()
        );
        for ((from, to), names) in &imports {
            if circle.contains(&from) && circle.contains(&to) {
                let names = Vec::from_iter(names.iter().copied()).join(", ");
                remedy.push_str(&format!("\n    {} uses {}: {names}", short(*from), short(*to)));
            }
        }
        findings.push(Finding::new(path(file), 1, "circle", remedy));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    fn check(root: &str, one: &str, two: &str) -> Vec<Finding> {
        find_circles(&[
            sample("a/src/lib.rs", format!("mod one; mod two; {root}")),
            sample("a/src/one.rs", format!("pub struct One; {one}")),
            sample("a/src/two/mod.rs", format!("pub struct Two; {two}")),
        ])
    }

    #[test]
    fn a_circle_is_found_however_the_import_is_written() {
        for (root, import) in [
            ("", "use crate::one::One;"),
            ("", "use super::{one::One as Other};"),
            ("", "use crate::one::{self}; fn f(_: one::One) {}"),
            ("", "use crate::one::*; fn f(_: Vec<One>) {}"),
            ("", "fn f() { vec![(crate::one::One)]; }"),
            ("pub use one::One;", "use crate::One;"),
            ("pub use one::*;", "use crate::One;"),
        ] {
            let found = check(root, "use crate::two::Two;", import);
            assert_eq!(found.len(), 1, "{import}");
            assert!(found[0].remedy.contains("two/mod.rs uses one.rs: One"), "{}", found[0]);
        }
    }

    #[test]
    fn a_circle_through_the_root_is_reported_once() {
        let found = check("struct Root(one::One);", "use crate::two::Two;", "use crate::Root;");
        assert_eq!(found.len(), 1);
        assert!(found[0].remedy.starts_with("3 files"));
    }

    #[test]
    fn re_exports_tests_and_other_crates_make_no_circle() {
        assert_eq!(check("pub use one::One; struct Root;", "use crate::Root;", ""), []);
        for import in ["#[cfg(test)] mod tests { use crate::one::One; }", "use other::one::One;"] {
            assert_eq!(check("", "use crate::two::Two;", import), []);
        }
    }
}
