//! The length of functions, which needs a file's syntax. A test may be as long as its story.

use syn::spanned::Spanned;
use syn::visit::{self, Visit};

use super::finding::Finding;
use crate::workspace::TextFile;

const MAX_FUNCTION_LINES: usize = 70;

/// Finds functions that are too long.
pub(super) fn check_function_length(file: &TextFile) -> Vec<Finding> {
    if !file.is_rust() || file.path.contains("/misuse/") {
        return Vec::new();
    }
    let tree = match syn::parse_file(&file.text) {
        Ok(tree) => tree,
        Err(error) => {
            let line = error.span().start().line;
            return vec![Finding::new(&file.path, line, "syntax", error.to_string())];
        }
    };
    let mut visitor = Visitor { path: &file.path, in_tests: file.is_test(), findings: Vec::new() };
    visitor.visit_file(&tree);
    visitor.findings
}

struct Visitor<'a> {
    path: &'a str,
    in_tests: bool,
    findings: Vec<Finding>,
}

impl Visitor<'_> {
    fn check_function(&mut self, signature: &syn::Signature, body: &syn::Block) {
        let first = signature.span().start().line;
        let lines = body.span().end().line + 1 - first;
        if lines > MAX_FUNCTION_LINES && !self.in_tests {
            let remedy = format!(
                "{} has {lines} lines; {MAX_FUNCTION_LINES} are allowed: name its parts",
                signature.ident
            );
            self.findings.push(Finding::new(self.path, first, "function length", remedy));
        }
    }
}

impl<'ast> Visit<'ast> for Visitor<'_> {
    fn visit_item_mod(&mut self, item: &'ast syn::ItemMod) {
        let outside = self.in_tests;
        self.in_tests |= is_test_only(&item.attrs);
        visit::visit_item_mod(self, item);
        self.in_tests = outside;
    }

    fn visit_item_fn(&mut self, item: &'ast syn::ItemFn) {
        self.check_function(&item.sig, &item.block);
        visit::visit_item_fn(self, item);
    }

    fn visit_impl_item_fn(&mut self, item: &'ast syn::ImplItemFn) {
        self.check_function(&item.sig, &item.block);
        visit::visit_impl_item_fn(self, item);
    }

    fn visit_trait_item_fn(&mut self, item: &'ast syn::TraitItemFn) {
        if let Some(body) = &item.default {
            self.check_function(&item.sig, body);
        }
        visit::visit_trait_item_fn(self, item);
    }
}

/// Returns whether the attributes include `#[cfg(test)]` or `#[cfg(all(test, …))]`.
pub(super) fn is_test_only(attributes: &[syn::Attribute]) -> bool {
    let lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    lists.filter(|list| list.path.is_ident("cfg")).any(|list| {
        let condition = list.tokens.to_string().replace(' ', "");
        condition == "test" || condition.starts_with("all(test,")
    })
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    fn list_broken_rules(text: &str) -> Vec<(usize, &'static str)> {
        let found = check_function_length(&sample("crates/core/src/a.rs", text));
        found.iter().map(|finding| (finding.line, finding.rule)).collect()
    }

    fn build_function(lines: usize) -> String {
        format!("fn long() {{\n{}}}\n", "    step();\n".repeat(lines - 2))
    }

    #[test]
    fn a_function_of_71_lines_is_too_long_and_70_fit() {
        assert_eq!(list_broken_rules(&build_function(71)), [(1, "function length")]);
        assert_eq!(list_broken_rules(&build_function(70)), []);
        let method = format!("struct A;\nimpl A {{\n{}}}\n", build_function(71));
        assert_eq!(list_broken_rules(&method), [(3, "function length")]);
        let tests = format!("#[cfg(test)]\nmod tests {{\n{}}}\n", build_function(200));
        assert_eq!(list_broken_rules(&tests), []);
    }

    #[test]
    fn braces_in_texts_do_not_confuse_the_count() {
        assert_eq!(list_broken_rules("fn a() { let _ = (\"}\", '{', r#\"}}}\"#); }"), []);
    }

    #[test]
    fn what_does_not_parse_is_reported_with_its_line() {
        assert_eq!(list_broken_rules("fn a() {}\nfn b( {}\n"), [(2, "syntax")]);
    }
}
