//! Describes the settings in force, for `config check --json` and the console.
//!
//! Invariant: the output shows no secret, no command, no URL, and no value that comes from `env:`,
//! `file:` or `${NAME}`.

use postrider_adapter::text::format_time;
use postrider_core::StartFrom;
use postrider_settings::{Key, Section, Shape, Value};
use serde_json::{Value as Json, json};

use super::model::{AdapterSection, Config, SinkConfig};
use super::rules::is_rule_key;
use super::sections::KIND;
use super::serve::READER;

impl Config {
    /// Returns whether a value of this section may hold a secret.
    pub fn is_hidden(&self, section: &Section, key: &Key, value: &Value) -> bool {
        let text = match value {
            Value::Secret(_) | Value::List(_) | Value::Table(_) => return true,
            Value::Text(text) => text.clone(),
            Value::Texts(texts) => texts.concat(),
            Value::Path(path) => path.display().to_string(),
            _ => return false,
        };
        section.place_of(key.name).is_some_and(|place| self.references.contains(&place.line))
            || key.name.ends_with("command")
            || key.name == "query"
            || text.contains(['@', '='])
            || text.contains("://")
    }

    /// Says where a sink's events go, without secrets: `broker:9092, topic orders`.
    pub fn describe_destination(&self, sink: &SinkConfig) -> String {
        let AdapterSection { adapter, section, .. } = &sink.chosen;
        let destinations = adapter.list_destinations(section);
        let named = section.list_values().filter_map(|(key, value)| match value {
            _ if self.is_hidden(section, key, &value) || key.name == "name" => None,
            Value::Text(text) if destinations.contains(&text) || key.name == "exchange" => {
                (!text.is_empty()).then(|| format!("{} {text}", key.name))
            }
            Value::Text(_) if key.name == "path" => Some("standard output".to_owned()),
            Value::Path(path) if key.name == "path" => Some(path.display().to_string()),
            _ => None,
        });
        adapter.list_hosts(section).into_iter().chain(named).collect::<Vec<_>>().join(", ")
    }

    /// Says which events a sink gets, unless a pattern comes from a variable or a file.
    pub fn describe_filter(&self, sink: &SinkConfig) -> String {
        let section = &sink.chosen.section;
        let keys = section.list_values().map(|(key, _)| key);
        let lists = keys.filter(|key| is_rule_key(key.name) && key.shape == Shape::Texts);
        let mut places = lists.filter_map(|key| section.place_of(key.name));
        if places.any(|place| self.references.contains(&place.line)) {
            return "hidden, because a pattern comes from a variable or a file".to_owned();
        }
        sink.options.filter.to_string()
    }

    /// Returns every setting with its value or default, laid out like the file.
    pub fn describe_settings(&self) -> Json {
        let sinks = self.sinks.iter().map(|sink| {
            let mut table = self.describe_kind(&sink.chosen);
            if table["name"].is_null() {
                table["name"] = sink.chosen.kind.into();
            }
            if let StartFrom::Time(time) = sink.options.from {
                table["from"] = format_time(time).into();
            }
            table
        });
        let sinks: Json = sinks.collect();
        let mut all = json!({ "source": self.describe_kind(&self.source), "sink": sinks });
        for section in &self.fixed {
            all[&section.name] = self.describe_section(section, &[]);
        }
        if let Some([serve, readers @ ..]) = self.serve.as_ref().map(|serve| &serve.sections[..]) {
            all["serve"] = self.describe_section(serve, &[]);
            all["serve"][READER] =
                readers.iter().map(|reader| self.describe_section(reader, &[])).collect();
        }
        all
    }

    fn describe_kind<A>(&self, chosen: &AdapterSection<A>) -> Json {
        let mut table = self.describe_section(&chosen.section, &chosen.nested);
        table[KIND] = chosen.kind.into();
        table
    }

    pub(super) fn describe_section(&self, section: &Section, nested: &[Section]) -> Json {
        let describe = |key: &Key, value: Value| match (&value, key.shape) {
            (_, Shape::Tables(_)) => {
                let prefix = format!("{}.{}[", section.name, key.name);
                let entries = nested.iter().filter(|entry| entry.name.starts_with(&prefix));
                entries.map(|entry| self.describe_section(entry, &[])).collect()
            }
            _ if section.unresolved.contains(&key.name) => json!("<not looked up>"),
            _ if self.is_hidden(section, key, &value) => json!("<hidden>"),
            (Value::Absent, Shape::DurationOrOff) => json!("off"),
            (Value::Number(number), Shape::Integer) => json!(number),
            (Value::Number(number), _) => json!(key.format_number(*number)),
            (Value::Fraction(number), _) => json!(number),
            (Value::Switch(is_on), _) => json!(is_on),
            (Value::Text(text), _) if key.is_comma_list() => {
                text.split(',').map(str::trim).collect()
            }
            (Value::Text(text), _) => json!(text),
            (Value::Texts(texts), _) => json!(texts),
            (Value::Path(path), _) => json!(path.display().to_string()),
            _ => Json::Null,
        };
        section.list_values().map(|(key, value)| (key.name, describe(key, value))).collect()
    }
}
