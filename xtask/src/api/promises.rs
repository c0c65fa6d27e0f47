//! Turns the lists of `releases/current` into the lines of a release's `rust.txt`.
//!
//! A line is a public path, and after a space what is promised of it, if anything.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::signature::{rename, simplify, simplify_function, split_group};

const FACADE: &str = "postrider";
const KINDS: [&str; 9] =
    ["struct ", "enum ", "trait ", "type ", "const ", "static ", "mod ", "use ", "macro "];

/// Returns the promises of one crate's list.
pub(super) fn list(name: &str, text: &str) -> BTreeSet<String> {
    let mut promises = BTreeSet::new();
    let mut types = BTreeSet::new();
    let mut parts: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut may_grow = BTreeSet::new();
    let mut plain_variants = Vec::new();
    for line in drop_trait_members(text) {
        if let Some(rest) = line.strip_prefix("impl") {
            promises.extend(describe_impl(name, rest, &types));
            continue;
        }
        let Some((attributes, item)) = line.split_once("pub ") else { continue };
        let (kind, path, rest) = split_item(item);
        if attributes.contains("non_exhaustive") {
            may_grow.insert(path.clone());
        }
        let (owner, last) = path.rsplit_once("::").unwrap_or(("", &path));
        let promise = match kind {
            "mod " if path == name => continue,
            "use " if rest.starts_with("::<<") || rest.starts_with("<<") => continue,
            "fn " | "async fn " | "const fn " => {
                if kind == "const fn " {
                    promises.insert(format!("{name}::{path} is const"));
                }
                let own_name = owner.rsplit("::").next();
                let text = simplify_function(rest, kind == "async fn ");
                rename(&text, |word| (Some(word) == own_name).then_some("Self"))
            }
            "struct " | "enum " => {
                types.insert(path.clone());
                simplify(rest.split("(_").next().unwrap_or(rest))
            }
            _ => simplify(rest.trim_start_matches([':', ' '])),
        };
        if kind.is_empty() {
            parts.entry(owner.to_owned()).or_default().push(last.to_owned());
            plain_variants.extend(rest.is_empty().then(|| path.clone()));
        }
        promises.insert(format!("{name}::{path} {}", promise.trim()).trim_end().to_owned());
    }
    for variant in plain_variants.into_iter().filter(|variant| !parts.contains_key(variant)) {
        promises.remove(&format!("{name}::{variant}"));
        promises.insert(format!("{name}::{variant} has no fields"));
    }
    // Programs match and build these without `..`, so a new variant or field breaks them.
    for (owner, mut parts) in parts.into_iter().filter(|(owner, _)| !may_grow.contains(owner)) {
        parts.sort();
        promises.insert(format!("{name}::{owner} has only {}", parts.join(", ")));
    }
    promises
}

/// Returns the promises of all crates, under the facade's paths where it re-exports a whole crate.
pub(super) fn list_all(lists: &BTreeMap<String, String>) -> BTreeSet<String> {
    let facade = lists.get(FACADE).map_or("", String::as_str);
    let mut all = BTreeSet::new();
    for (name, text) in lists {
        let module = facade.lines().find_map(|line| {
            let path = line.strip_prefix("pub use ")?;
            let is_crate = name.ends_with(&format!("_{}", path.rsplit("::").next()?));
            let glob = path.strip_suffix(&format!("<<{name}::*>>")).map(str::to_owned);
            glob.or(is_crate.then(|| format!("{path}::")))
        });
        for promise in list(name, text) {
            let (Some(module), Some(rest)) = (&module, promise.strip_prefix(&format!("{name}::")))
            else {
                all.insert(promise);
                continue;
            };
            all.insert(format!("{FACADE}::{module}{rest}"));
            all.extend(rest.split([':', ' ']).next().map(|item| format!("{name}::{item}")));
        }
    }
    all
}

/// Returns each feature of a package in `cargo metadata`, and the others that it turns on.
pub(super) fn list_features(name: &str, package: &Value) -> BTreeSet<String> {
    let mut promises = BTreeSet::new();
    let Some(features) = package["features"].as_object() else { return promises };
    // A feature that begins with an underscore is private.
    for feature in features.keys().filter(|feature| !feature.starts_with('_')) {
        promises.insert(format!("{name} feature {feature}"));
        let mut open = vec![feature.as_str()];
        while let Some(next) = open.pop() {
            let others = features[next].as_array().into_iter().flatten().filter_map(Value::as_str);
            for other in others.filter(|other| features.contains_key(*other)) {
                if promises.insert(format!("{name} feature {feature} enables {other}")) {
                    open.push(other);
                }
            }
        }
    }
    promises
}

/// Drops the methods and constants under `impl Trait for Type`: that line promises them.
fn drop_trait_members(text: &str) -> impl Iterator<Item = &str> {
    let mut target = None;
    text.lines().filter(move |line| {
        let Some(item) = line.strip_prefix("pub ") else {
            let implemented = line.strip_prefix("impl").and_then(|rest| rest.split_once(" for "));
            target = implemented.and_then(|(_, target)| target.split(['<', ' ']).next());
            return true;
        };
        let name = &item[split_item(item).0.len()..];
        let after_target = target.and_then(|target| name.strip_prefix(target));
        let is_member = after_target.is_some_and(|rest| rest.starts_with([':', '<', ' ']));
        target = target.filter(|_| is_member);
        !is_member
    })
}

/// Splits what follows `pub` into keywords, the path without type arguments, and the rest.
fn split_item(item: &str) -> (&'static str, String, &str) {
    if let Some(name) = item.strip_prefix("proc macro #[derive(") {
        return ("macro ", name.trim_end_matches([')', ']']).to_owned(), "");
    }
    let mut kinds = ["fn ", "async fn ", "const fn "].into_iter().chain(KINDS);
    let kind = kinds.find(|kind| item.starts_with(kind)).unwrap_or("");
    let mut rest = &item[kind.len()..];
    let mut names = Vec::new();
    loop {
        let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
        names.push(&rest[..end]);
        rest = &rest[end..];
        match split_group(rest, '<').1.strip_prefix("::") {
            Some(next) if !next.starts_with('<') => rest = next,
            _ => return (kind, names.join("::"), rest),
        }
    }
}

/// Describes what follows `impl`, if it implements a trait that a program can rely on.
fn describe_impl(name: &str, text: &str, types: &BTreeSet<String>) -> Option<String> {
    let (_, text) = split_group(text, '<');
    let (implemented, target) = text.split(" where ").next()?.trim_start().split_once(" for ")?;
    let path = target.split('<').next()?;
    let implemented = simplify(implemented);
    if ["Drop", "StructuralPartialEq", "TrivialClone"].contains(&implemented.as_str()) {
        return None;
    }
    if types.contains(path) {
        return Some(format!("{name}::{path} implements {implemented}"));
    }
    // Another crate of ours appears here only around a private type.
    let is_public = !target.starts_with(FACADE);
    is_public.then(|| format!("{name} implements {implemented} for {}", simplify(target)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE: &str = "pub mod postrider_store_x
pub enum Mode
pub Mode::Safe
pub Mode::Fast(u8)
#[non_exhaustive] pub struct Config<T>
pub Config::path: std::path::PathBuf
impl<T> Config<T>
pub const fn Config<T>::new(T) -> Config<T>
impl<T> core::fmt::Debug for Config<T>
pub fn Config<T>::fmt(&self, &mut core::fmt::Formatter<'_>) -> core::fmt::Result
pub fn open()
";

    #[test]
    fn a_crate_that_the_facade_exports_is_listed_under_the_facades_path() {
        let lists = [("postrider", "pub mod postrider\npub use x\n"), ("postrider_store_x", STORE)];
        let lists = lists.map(|(name, text)| (name.to_owned(), text.to_owned())).into();
        let expected = [
            "postrider::x",
            "postrider::x::Config <A>",
            "postrider::x::Config implements Debug",
            "postrider::x::Config::new fn(A) -> Self<A>",
            "postrider::x::Config::new is const",
            "postrider::x::Config::path PathBuf",
            "postrider::x::Mode",
            "postrider::x::Mode has only Fast, Safe",
            "postrider::x::Mode::Fast (u8)",
            "postrider::x::Mode::Safe has no fields",
            "postrider::x::open fn() -> ()",
            "postrider_store_x::Config",
            "postrider_store_x::Mode",
            "postrider_store_x::open",
        ];
        assert_eq!(Vec::from_iter(list_all(&lists)), expected);
    }

    #[test]
    fn a_feature_promises_all_that_it_turns_on() {
        let package =
            serde_json::json!({ "features": { "a": ["b"], "b": ["c", "dep:d"], "c": [] } });
        let features = list_features("x", &package);
        assert!(features.contains("x feature a enables c") && features.contains("x feature c"));
        assert_eq!(features.len(), 6);
    }
}
