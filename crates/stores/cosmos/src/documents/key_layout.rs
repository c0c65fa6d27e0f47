//! Maps an event's key to the container's partition key, which may be hierarchical.
//!
//! Invariant: a key names exactly one logical partition, so its events have one order. The property
//! `partitionKey` always holds the whole key.

use azure_data_cosmos::PartitionKey;
use azure_data_cosmos::models::PartitionKeyValue;
use postrider_core::{Error, Result};
use serde_json::Value;

use crate::error::map_error;

/// The property that holds the whole event key, even if the partition key has several levels.
const WHOLE_KEY: &str = "partitionKey";
/// Separates the values of a hierarchical partition key within an event's key, as in `tenant:user`.
/// Document ids may contain this character, so an entity's id can equal its key.
const SEPARATOR: char = ':';
/// The service's limit on the levels of a hierarchical partition key.
const MAX_LEVELS: usize = 3;
/// The properties that can't be a level of the partition key. They differ between a document and
/// its events, or the store uses them for something else.
const RESERVED: &str =
    "id type data dataText dataBase64 ttl seq lastSeq deleted eventType topic contentType headers";

/// The names of the properties that form the partition key, from the top level down.
#[derive(Debug, Clone)]
pub(crate) struct KeyLayout(Vec<String>);

impl Default for KeyLayout {
    fn default() -> Self {
        Self(vec![WHOLE_KEY.to_owned()])
    }
}

impl KeyLayout {
    /// Parses the setting `partition_key_paths`.
    pub(crate) fn parse(paths: &[String]) -> Result<Self> {
        let refuse = |why: String| {
            Error::permanent(format!("partition_key_paths: {why}")).with_key("partition_key_paths")
        };
        if paths.len() > MAX_LEVELS {
            return Err(refuse(format!("a partition key has at most {MAX_LEVELS} levels")));
        }
        let mut members: Vec<String> = Vec::new();
        for path in paths {
            let name = path.strip_prefix('/').unwrap_or_default();
            let is_plain = name.starts_with(|c: char| c.is_ascii_alphabetic())
                && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
            if !is_plain {
                let why = format!("{path:?} is not a top-level property such as \"/tenantId\"");
                return Err(refuse(why));
            }
            if RESERVED.split(' ').any(|reserved| reserved == name) {
                let why =
                    format!("{path} would put a document and its events in different partitions");
                return Err(refuse(why).with_remedy("use another property"));
            }
            if members.iter().any(|earlier| earlier == name || earlier == WHOLE_KEY) {
                let why =
                    format!("list each path only once, and put /{WHOLE_KEY} last if you use it");
                return Err(refuse(why));
            }
            members.push(name.to_owned());
        }
        Ok(if members.is_empty() { Self::default() } else { Self(members) })
    }

    /// Returns the paths as the container's settings have them.
    pub(crate) fn to_paths(&self) -> Vec<String> {
        self.0.iter().map(|name| format!("/{name}")).collect()
    }

    /// Splits an event's key into a property name and a value for each level of the partition key.
    /// The last level takes the rest of the key, including any `:`.
    fn split<'a>(&'a self, key: &'a str) -> Result<Vec<(&'a str, &'a str)>> {
        let levels = self.0.iter().zip(key.splitn(self.0.len(), SEPARATOR));
        let levels: Vec<_> = levels
            .map(|(name, part)| (name.as_str(), if name == WHOLE_KEY { key } else { part }))
            .collect();
        if levels.len() < self.0.len() {
            return Err(Error::permanent(format!(
                "the key {key:?} needs one value for each partition key path ({}); join the \
                 values with '{SEPARATOR}'",
                self.to_paths().join(", ")
            )));
        }
        Ok(levels)
    }

    /// Returns the logical partition of a key.
    pub(crate) fn to_partition_key(&self, key: &str) -> Result<PartitionKey> {
        let values = self.split(key)?.into_iter().map(|(_, value)| value.to_owned().into());
        let values: Vec<PartitionKeyValue> = values.collect();
        PartitionKey::try_from(values).map_err(map_error("build the partition key"))
    }

    /// Sets a document's partition key properties, such as `tenantId` and `userId`, to the
    /// `:`-separated values in `key`.
    pub(crate) fn add_levels(&self, mut document: Value, key: &str) -> Result<Value> {
        for (name, value) in self.split(key)? {
            document[name] = value.into();
        }
        Ok(document)
    }

    /// Sets `partitionKey` to the values of the document's partition key properties, joined by `:`.
    /// An entity that was not written through Postrider may lack `partitionKey`, and would then
    /// seem to belong to another batch than its events.
    pub(crate) fn add_whole_key(&self, document: &mut Value) {
        if self.0.iter().any(|name| name == WHOLE_KEY) {
            return;
        }
        let levels: Option<Vec<&str>> = self.0.iter().map(|name| document[name].as_str()).collect();
        if let Some(key) = levels.map(|levels| levels.join(&SEPARATOR.to_string())) {
            document[WHOLE_KEY] = key.into();
        }
    }

    /// Checks that a document's partition key properties match the `:`-separated values in `key`.
    /// They may differ in a document that was not written through Postrider.
    pub(crate) fn check_levels(&self, document: &Value, key: &str) -> Result<()> {
        match self.split(key)?.into_iter().find(|(name, value)| document[*name] != *value) {
            None => Ok(()),
            Some((name, _)) => Err(Error::corrupt(format!(
                "property {name} does not match the corresponding value in {WHOLE_KEY}; the \
                 writer must build {WHOLE_KEY} by joining the partition key values with \
                 '{SEPARATOR}'"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(paths: &str) -> Result<KeyLayout> {
        KeyLayout::parse(&paths.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn an_entity_with_only_its_levels_gets_the_key_of_its_events() {
        let layout = parse("/tenant /user").expect("valid");
        let mut entity = json!({ "tenant": "a", "user": "b:c" });
        layout.add_whole_key(&mut entity);
        assert_eq!(entity[WHOLE_KEY], "a:b:c");
        for mut other in [json!({ "tenant": "a" }), json!(7)] {
            let before = other.clone();
            layout.add_whole_key(&mut other);
            assert_eq!(other, before);
        }
    }

    #[test]
    fn the_last_level_takes_the_rest_of_a_key() {
        for (paths, members) in [
            ("", json!({ "partitionKey": "a:b:c" })),
            ("/customer", json!({ "customer": "a:b:c" })),
            ("/tenant /user", json!({ "tenant": "a", "user": "b:c" })),
            ("/t /u /partitionKey", json!({ "t": "a", "u": "b", "partitionKey": "a:b:c" })),
        ] {
            let layout = parse(paths).expect(paths);
            assert_eq!(layout.add_levels(json!({}), "a:b:c").expect(paths), members);
        }
    }

    #[test]
    fn paths_that_cannot_hold_a_document_with_its_events_are_refused() {
        for (paths, reason) in [
            ("/a /b /c /d", "at most 3"),
            ("tenant", "top-level"),
            ("/data/tenant", "top-level"),
            ("/_ts", "top-level"),
            ("/tenant /id", "its events in different partitions"),
            ("/a /a", "once"),
            ("/partitionKey /a", "put /partitionKey last"),
        ] {
            let error = parse(paths).expect_err(paths).to_string();
            assert!(error.contains(reason), "{paths}: {error}");
        }
    }
}
