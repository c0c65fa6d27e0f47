//! `cargo xtask tidy --size`: counts the product's lines of Rust and SQL, without blanks, comments
//! and tests. The figures depend on the source alone, so any two revisions can be compared.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;

use serde_json::json;
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, Item};

use super::syntax::is_test_only;
use super::words;
use crate::workspace::{TextFile, is_demo, is_product, is_product_source};

/// Returns the number of lines of Rust by the folder of each crate.
fn measure_rust(files: &[TextFile]) -> BTreeMap<&str, usize> {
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

/// Returns the number of lines in SQL files by the folder of each crate that has some.
fn measure_sql<'a>(files: &[TextFile], crates: &[&'a str]) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for file in files.iter().filter(|file| file.path.ends_with(".sql") && is_product_source(file)) {
        if let Some(folder) = crates.iter().find(|at| Path::new(&file.path).starts_with(at)) {
            let lines = file.text.lines().map(str::trim);
            let code = lines.filter(|line| !line.is_empty() && !line.starts_with("--"));
            *counts.entry(*folder).or_default() += code.count();
        }
    }
    counts
}

/// Prints the figures as a table, or as one line of JSON. There, `crates` and `total` count both
/// languages, and `sql` has SQL's share of each crate. The manual's words follow.
pub(super) fn print(files: &[TextFile], as_json: bool) {
    let mut crates = measure_rust(files);
    let sql = measure_sql(files, &Vec::from_iter(crates.keys().copied()));
    for (folder, lines) in &sql {
        *crates.entry(folder).or_default() += lines;
    }
    let total: usize = crates.values().sum();
    let (guide, book) = words::measure(files);
    if as_json {
        let words = json!({ "guide": guide, "book": book });
        let all = json!({ "crates": crates, "sql": sql, "total": total, "words": words });
        return println!("{all}");
    }
    println!("{:<36} {:>7} {:>7} {:>7}", "crate", "Rust", "SQL", "both");
    let rows = crates.iter().map(|(name, both)| (*name, *sql.get(name).unwrap_or(&0), *both));
    for (name, sql, both) in rows.chain([("total", sql.values().sum(), total)]) {
        println!("{name:<36} {:>7} {sql:>7} {both:>7}", both - sql);
    }
    println!("\nhand-written words: {guide} in the guide, {book} in the whole book");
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
        assert_eq!(measure_rust(&files), BTreeMap::from([("crates/a", 3)]));
    }

    #[test]
    fn sql_counts_in_schemas_and_migrations_but_not_in_tests() {
        let folders = ["ab/schema/inbox", "ab/migrations", "ab/tests/schema"];
        let files = folders.map(|at| sample(&format!("crates/{at}/a.sql"), " -- Why.\n\nEND;\n"));
        let counts = measure_sql(&files, &["crates/a", "crates/ab"]);
        assert_eq!(counts, BTreeMap::from([("crates/ab", 2)]));
    }
}
