//! Compares two configurations: what a reload can apply, and the fingerprint by which relays are
//! compared.
//!
//! Invariant: neither a fingerprint nor a description of a change depends on a password, a key or
//! a URL's query. A URL's path enters only a short hash, from which no token can be recovered.

use postrider_adapter::STORED_KEYS;
use postrider_core::{GroupName, SinkMark};
use postrider_settings::{Section, Value};
use sha2::{Digest, Sha256};

use super::clients::add_files;
use super::model::{AdapterSection, Config, SinkConfig, SourceSection};
use super::serve::ServeSettings;

/// Returns the names of the settings whose values differ. Both sections must declare the same
/// settings.
pub(super) fn list_changed_keys(old: &Section, new: &Section) -> Vec<&'static str> {
    let pairs = old.list_values().zip(new.list_values());
    let changed = pairs.filter(|((_, old), (_, new))| match (old, new) {
        // New contents in a secret's file are not a change, because adapters reload a rotated
        // secret themselves.
        (Value::Secret(old), Value::Secret(new)) if old.file().is_some() => {
            old.file() != new.file()
        }
        _ => old != new,
    });
    changed.map(|((key, _), _)| key.name).collect()
}

impl SinkConfig {
    fn mark(&self, group: &GroupName) -> SinkMark {
        let AdapterSection { kind, section, .. } = &self.chosen;
        let settings = section.clone().without("name").without("from");
        let receiver = self.hash_receiver();
        // The folder depends on where the configuration file lies.
        let file = section.list_values().find_map(|(key, value)| match (key.name, value) {
            ("path", Value::Path(path)) => Some(path.file_name()?.to_string_lossy().into_owned()),
            _ => None,
        });
        let destination = hash_text(receiver.clone() + &file.unwrap_or_default());
        SinkMark {
            name: self.options.name.clone(),
            group: group.clone(),
            kind: (*kind).to_owned(),
            destination: section.unresolved.is_empty().then_some(destination),
            receiver,
            filter: hash_text(self.options.filter.to_string()),
            settings: hash_sections(String::new(), &mut [(*kind, &settings)].into_iter()),
        }
    }

    fn hash_receiver(&self) -> String {
        let AdapterSection { kind, adapter, section, .. } = &self.chosen;
        let mut parts = adapter.list_hosts(section);
        parts.sort();
        parts.extend(adapter.list_destinations(section).iter().map(|it| find_place(it).to_owned()));
        parts.extend(section.find::<String>("exchange"));
        hash_text(format!("{kind} {parts:?}"))
    }

    /// Returns whether both sinks have the same kind and the same values, secrets included.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let list = |sink: &Self| -> Vec<_> {
            sink.chosen.section.list_values().map(|(_, value)| add_files(value)).collect()
        };
        self.chosen.kind == other.chosen.kind && list(self) == list(other)
    }
}

/// Returns the path of a URL, whose host is known already, and any other name as it is.
fn find_place(destination: &str) -> &str {
    let Some((_, rest)) = destination.split_once("://") else { return destination };
    let path = rest.split(['?', '#']).next().unwrap_or_default();
    path.split_once('/').map_or("", |(_, path)| path)
}

impl Config {
    /// Returns the marks of the sinks, in the order of the file.
    pub(crate) fn mark_sinks(&self) -> Vec<SinkMark> {
        self.sinks.iter().map(|sink| sink.mark(&self.group)).collect()
    }

    /// Returns the names of the `[source]` settings that have another value in `new`, which must be
    /// of the same kind.
    pub(crate) fn list_source_changes(&self, new: &SourceSection) -> Vec<&'static str> {
        list_changed_keys(&self.source.section, &new.section)
    }

    /// Returns the configuration that is in force after a reload of `new`, and the names of the
    /// changed settings that need a restart.
    pub fn merge(&self, new: Self) -> (Self, Vec<String>) {
        let mut restart = Vec::new();
        let mut compare = |old: &Section, new: &Section, needs_restart: fn(&str) -> bool| {
            let keys = list_changed_keys(old, new).into_iter().filter(|key| needs_restart(key));
            let before = restart.len();
            restart.extend(keys.map(|key| format!("{}.{key}", old.name)));
            restart.len() == before
        };
        let [relay, admin, log, trace] = &self.fixed;
        let [new_relay, new_admin, new_log, new_trace] = new.fixed;
        // The new `[[source.table]]` rules were checked against the other settings of the new
        // `[source]`, so they are applied only if those settings are unchanged.
        let is_same_kind = self.source.kind == new.source.kind;
        let is_stored =
            |keys: &[&str]| !keys.is_empty() && keys.iter().all(|key| STORED_KEYS.contains(key));
        let takes_tables = is_same_kind && is_stored(&self.list_source_changes(&new.source));
        if is_same_kind && !takes_tables {
            compare(&self.source.section, &new.source.section, |_| true);
        }
        compare(relay, &new_relay, |_| true);
        compare(trace, &new_trace, |_| true);
        let mut merged = Self { sinks: new.sinks, weak: new.weak, ..self.clone() };
        if takes_tables {
            merged.source = new.source;
        }
        // The merged sections come from two versions of the file, so keep the line numbers of both
        // versions' references. Values in those lines are hidden from output.
        merged.references.extend(new.references);
        // The new tokens were checked against the new address, so they are applied only if no
        // setting of `[admin]` needs a restart.
        if compare(admin, &new_admin, |key| !key.ends_with("_token") && key != "public_metrics") {
            (merged.admin, merged.fixed[1]) = (new.admin, new_admin);
        }
        if compare(log, &new_log, |key| key != "level") {
            (merged.log, merged.fixed[2]) = (new.log, new_log);
        }
        let list_values = |serve: &Option<ServeSettings>| -> Vec<Value> {
            let sections = serve.iter().flat_map(|serve| &serve.sections);
            sections.flat_map(Section::list_values).map(|(_, value)| value).collect()
        };
        if list_values(&self.serve) != list_values(&new.serve) {
            restart.push("serve".to_owned());
        }
        if !is_same_kind {
            restart.push("source.kind".to_owned());
        }
        (merged, restart)
    }

    /// Returns eight hexadecimal digits that are equal for relays that deliver in the same way. It
    /// covers the source, the sinks with their destinations, and `[relay]`, without secrets and
    /// the paths of files.
    pub fn compute_fingerprint(&self) -> String {
        let mut sinks: Vec<_> = self.sinks.iter().collect();
        sinks.sort_by_key(|sink| &sink.options.name);
        let destinations = sinks.iter().map(|sink| sink.hash_receiver()).collect();
        let sinks = sinks.iter().map(|sink| (sink.chosen.kind, &sink.chosen.section));
        let fixed = [(self.source.kind, &self.source.section), ("relay", &self.fixed[0])];
        let nested = self.source.nested.iter().map(|entry| (entry.name.as_str(), entry));
        hash_sections(destinations, &mut fixed.into_iter().chain(sinks).chain(nested))
    }

    /// Returns a hash of the `[[source.table]]` rules and of the source's `exclude` setting.
    pub(crate) fn hash_tables(&self) -> String {
        let mut entries = self.source.nested.iter().map(|entry| (entry.name.as_str(), entry));
        let exclude = self.source.section.find::<Vec<String>>("exclude").unwrap_or_default();
        hash_sections(exclude.join("\n"), &mut entries)
    }
}

fn hash_text(text: String) -> String {
    hash_sections(text, &mut std::iter::empty())
}

fn hash_sections(prefix: String, sections: &mut dyn Iterator<Item = (&str, &Section)>) -> String {
    let mut digest = Sha256::new_with_prefix(prefix);
    for (kind, section) in sections {
        for (key, value) in section.list_values() {
            // Defaults are left out, so that a setting which a later version adds does not change
            // the hash.
            let text = match value {
                _ if section.place_of(key.name).is_none() => continue,
                Value::Text(text) => text,
                Value::Texts(texts) => format!("{texts:?}"),
                Value::Number(number) => number.to_string(),
                Value::Fraction(number) => number.to_string(),
                Value::Switch(is_on) => is_on.to_string(),
                _ => String::new(),
            };
            digest.update(format!("{kind}.{}={text}\n", key.name));
        }
    }
    digest.finalize()[..4].iter().map(|byte| format!("{byte:02x}")).collect()
}
