//! `cargo xtask tidy --size`: counts the product's lines of Rust, without blanks, comments and
//! tests. The figures depend on the source alone, so any two revisions can be compared.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, Item};

use super::syntax::is_test_only;
use crate::workspace::{TextFile, is_demo, is_product};

/// Returns the number of lines by the folder of each crate.
pub(super) fn measure(files: &[TextFile]) -> BTreeMap<&str, usize> {
    let mut crates = BTreeMap::new();
    for file in files {
        if let Some((folder, "lib.rs" | "main.rs")) = file.path.rsplit_once("/src/")
            && (is_product(folder) || is_demo(folder))
        {
            *crates.entry(folder).or_default() += count(files, file, format!("{folder}/src"));
        }
    }
    crates
}

/// Prints the figures as a table, or as one line of JSON.
pub(super) fn print(crates: &BTreeMap<&str, usize>, as_json: bool) {
    let total: usize = crates.values().sum();
    if as_json {
        return println!("{}", serde_json::json!({ "crates": crates, "total": total }));
    }
    for (name, lines) in crates.iter().chain([(&"total", &total)]) {
        println!("{name:<36} {lines:>7}");
    }
}

/// Counts a file and the files of its modules, which lie in `folder`.
fn count(files: &[TextFile], file: &TextFile, folder: String) -> usize {
    let mut walk = Walk { files, folder, tests: Vec::new(), lines_of_modules: 0 };
    // Another rule reports a file that does not parse.
    if let Ok(syntax) = syn::parse_file(&file.text) {
        walk.visit_file(&syntax);
    }
    let is_code = |(number, text): &(usize, &str)| {
        let is_test = walk.tests.iter().any(|lines| lines.contains(number));
        !(text.is_empty() || text.starts_with("//") || is_test)
    };
    (1..).zip(file.text.lines().map(str::trim)).filter(is_code).count() + walk.lines_of_modules
}

struct Walk<'a> {
    files: &'a [TextFile],
    folder: String,
    /// The lines of each item under `#[cfg(test)]`.
    tests: Vec<RangeInclusive<usize>>,
    lines_of_modules: usize,
}

impl Walk<'_> {
    /// Notes the item's lines if only tests have it, and returns whether that is so.
    fn note_test(&mut self, attributes: &[Attribute], item: &impl Spanned) -> bool {
        let is_test = is_test_only(attributes);
        if is_test {
            self.tests.push(item.span().start().line..=item.span().end().line);
        }
        is_test
    }
}

impl<'ast> Visit<'ast> for Walk<'_> {
    fn visit_item(&mut self, item: &'ast Item) {
        let attributes = match item {
            Item::Const(item) => &item.attrs,
            Item::Enum(item) => &item.attrs,
            Item::Fn(item) => &item.attrs,
            Item::Impl(item) => &item.attrs,
            Item::Macro(item) => &item.attrs,
            Item::Mod(item) => &item.attrs,
            Item::Static(item) => &item.attrs,
            Item::Struct(item) => &item.attrs,
            Item::Trait(item) => &item.attrs,
            Item::Type(item) => &item.attrs,
            Item::Use(item) => &item.attrs,
            _ => return,
        };
        if !self.note_test(attributes, item) {
            visit::visit_item(self, item);
        }
    }

    fn visit_impl_item_fn(&mut self, item: &'ast syn::ImplItemFn) {
        if !self.note_test(&item.attrs, item) {
            visit::visit_impl_item_fn(self, item);
        }
    }

    fn visit_item_mod(&mut self, item: &'ast syn::ItemMod) {
        let folder = format!("{}/{}", self.folder, item.ident);
        let paths = [format!("{folder}.rs"), format!("{folder}/mod.rs")];
        if item.content.is_some() {
            let outer = std::mem::replace(&mut self.folder, folder);
            visit::visit_item_mod(self, item);
            self.folder = outer;
        } else if let Some(file) = self.files.iter().find(|file| paths.contains(&file.path)) {
            self.lines_of_modules += count(self.files, file, folder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn blanks_comments_tests_and_test_crates_are_not_counted() {
        let files = [
            sample("crates/a/src/lib.rs", "//! A.\n\n#[cfg(test)]\nmod model;\nmod b;\n"),
            sample("crates/a/src/b.rs", "/// B.\nfn b() {\n    // Why.\n}\n"),
            sample("crates/a/src/model.rs", "fn model() {}\n"),
            sample("crates/sinks/memory/src/lib.rs", "fn c() {}\n"),
            sample("harness/bench/src/main.rs", "fn main() {}\n"),
        ];
        assert_eq!(measure(&files), BTreeMap::from([("crates/a", 3)]));
    }
}
