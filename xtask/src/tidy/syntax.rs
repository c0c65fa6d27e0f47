//! Rules that need a file's syntax: the length and shape of functions, and the names of items.
//!
//! Invariant: test modules are walked for names only; a test may be as long as its story.

use syn::spanned::Spanned;
use syn::visit::{self, Visit};

use super::finding::Finding;
use super::names::find_banned_word;
use crate::workspace::TextFile;

const MAX_FUNCTION_LINES: usize = 70;

/// Functions are short, and no item, field, variable or parameter has a name that says nothing.
pub(super) fn check_functions_and_names(file: &TextFile) -> Vec<Finding> {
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
        // A test's name is a sentence; any word may stand in it.
        if !self.in_tests {
            self.check_name(&signature.ident);
        }
    }

    fn check_name(&mut self, name: &proc_macro2::Ident) {
        if let Some(word) = find_banned_word(&name.to_string()) {
            let remedy = format!("{name}: {word} says nothing; name it by what it does");
            let line = name.span().start().line;
            self.findings.push(Finding::new(self.path, line, "name", remedy));
        }
    }
}

impl<'ast> Visit<'ast> for Visitor<'_> {
    fn visit_item_mod(&mut self, item: &'ast syn::ItemMod) {
        self.check_name(&item.ident);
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
        match &item.default {
            Some(body) => self.check_function(&item.sig, body),
            None => self.check_name(&item.sig.ident),
        }
        visit::visit_trait_item_fn(self, item);
    }

    fn visit_item_struct(&mut self, item: &'ast syn::ItemStruct) {
        self.check_name(&item.ident);
        visit::visit_item_struct(self, item);
    }

    fn visit_item_enum(&mut self, item: &'ast syn::ItemEnum) {
        self.check_name(&item.ident);
        visit::visit_item_enum(self, item);
    }

    fn visit_item_trait(&mut self, item: &'ast syn::ItemTrait) {
        self.check_name(&item.ident);
        visit::visit_item_trait(self, item);
    }

    fn visit_item_type(&mut self, item: &'ast syn::ItemType) {
        self.check_name(&item.ident);
        visit::visit_item_type(self, item);
    }

    fn visit_item_const(&mut self, item: &'ast syn::ItemConst) {
        self.check_name(&item.ident);
        visit::visit_item_const(self, item);
    }

    fn visit_item_static(&mut self, item: &'ast syn::ItemStatic) {
        self.check_name(&item.ident);
        visit::visit_item_static(self, item);
    }

    fn visit_local(&mut self, local: &'ast syn::Local) {
        let value = local.init.as_ref().filter(|init| init.diverge.is_none());
        if let (syn::Pat::Tuple(_), Some(syn::Expr::Tuple(_))) =
            (&local.pat, value.map(|init| &*init.expr))
        {
            let line = local.span().start().line;
            let remedy = "give each value a `let` of its own";
            self.findings.push(Finding::new(self.path, line, "tuple binding", remedy));
        }
        visit::visit_local(self, local);
    }

    fn visit_arm(&mut self, arm: &'ast syn::Arm) {
        if let syn::Pat::Lit(syn::PatLit { lit: syn::Lit::Bool(literal), .. }) = &arm.pat
            && literal.value
        {
            let line = arm.span().start().line;
            self.findings.push(Finding::new(self.path, line, "match on bool", "use `if`"));
        }
        visit::visit_arm(self, arm);
    }

    fn visit_variant(&mut self, variant: &'ast syn::Variant) {
        self.check_name(&variant.ident);
        visit::visit_variant(self, variant);
    }

    fn visit_field(&mut self, field: &'ast syn::Field) {
        if let Some(name) = &field.ident {
            self.check_name(name);
        }
        visit::visit_field(self, field);
    }

    fn visit_pat_ident(&mut self, pattern: &'ast syn::PatIdent) {
        self.check_name(&pattern.ident);
        visit::visit_pat_ident(self, pattern);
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
        let found = check_functions_and_names(&sample("crates/core/src/a.rs", text));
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
    fn a_tuple_that_only_saves_a_line_and_a_match_on_a_bool_are_found() {
        assert_eq!(list_broken_rules("fn a() { let (b, c) = (1, 2); }"), [(1, "tuple binding")]);
        assert_eq!(list_broken_rules("fn a() { let (b, c) = pair(); }"), []);
        assert_eq!(
            list_broken_rules("fn a() { match b { true => 1, false => 2 }; }"),
            [(1, "match on bool")]
        );
    }

    #[test]
    fn braces_in_texts_do_not_confuse_the_count() {
        assert_eq!(list_broken_rules("fn a() { let _ = (\"}\", '{', r#\"}}}\"#); }"), []);
    }

    #[test]
    fn names_that_say_nothing_are_found_where_they_are_given_and_not_where_used() {
        assert_eq!(list_broken_rules("struct LeaseManager;"), [(1, "name")]);
        assert_eq!(list_broken_rules("fn a(\n    helper: u8,\n) {}"), [(2, "name")]);
        assert_eq!(list_broken_rules("fn a() {\n    let utils = 1;\n}"), [(2, "name")]);
        assert_eq!(list_broken_rules("enum A { Misc }"), [(1, "name")]);
        assert_eq!(list_broken_rules("#[cfg(test)]\nmod tests { fn the_common_case() {} }"), []);
        assert_eq!(
            list_broken_rules("use tower::util::ServiceExt;\nfn a() { foreign::helper(); }"),
            []
        );
    }

    #[test]
    fn what_does_not_parse_is_reported_with_its_line() {
        assert_eq!(list_broken_rules("fn a() {}\nfn b( {}\n"), [(2, "syntax")]);
    }
}
