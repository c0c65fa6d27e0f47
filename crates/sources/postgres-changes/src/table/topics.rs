//! Finds tables that get one topic although their `[[source.table]]` rules ask for a topic each.
//!
//! Characters that Kafka refuses in a topic may be replaced, so `订单` and `客户` both become `__`.
//! Rows of such tables would share keys, and overwrite each other in a consumer's copy of the
//! tables.
//! Invariant: tables share a topic only if their templates leave out the names that differ.

use std::collections::HashMap;

use postrider_core::Notice;

/// A table, and the parts of its name that its topic's template uses.
struct Owner {
    id: u32,
    name: String,
    parts: [Option<String>; 2],
}

/// The tables of each topic.
#[derive(Default)]
pub(crate) struct TopicOwners(HashMap<String, Vec<Owner>>);

/// One table with its topic.
#[derive(Clone, Copy)]
pub(crate) struct TableTopic<'a> {
    pub(crate) id: u32,
    /// The names of the schema and of the table.
    pub(crate) names: [&'a str; 2],
    pub(crate) template: &'a str,
    pub(crate) topic: &'a str,
}

impl TableTopic<'_> {
    fn list_parts(&self) -> [Option<String>; 2] {
        let [schema, table] = self.names;
        [("{schema}", schema), ("{table}", table)]
            .map(|(placeholder, name)| self.template.contains(placeholder).then(|| name.to_owned()))
    }
}

impl TopicOwners {
    pub(crate) fn add(&mut self, table: TableTopic<'_>) {
        let owner = Owner { id: table.id, name: table.names.join("."), parts: table.list_parts() };
        self.0.entry(table.topic.to_owned()).or_default().push(owner);
    }

    /// Returns a message, with the remedy, if another table has this table's topic by accident.
    pub(crate) fn find_collision(&self, table: TableTopic<'_>) -> Option<Notice> {
        let parts = table.list_parts();
        let differs = |(one, two): (&Option<String>, &Option<String>)| {
            one.as_ref().zip(two.as_ref()).is_some_and(|(one, two)| one != two)
        };
        let mut others = self.0.get(table.topic)?.iter().filter(|other| other.id != table.id);
        let other = others.find(|other| other.parts.iter().zip(&parts).any(differs))?;
        Some(
            Notice::new(
                None,
                format!("it would share the topic {:?} with table {:?}", table.topic, other.name),
            )
            .with_remedy(
                "put a [[source.table]] with its exact name and another `topic` first, then run \
                 postrider init and postrider reload",
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_the_templates_use_can_collide() {
        for (template, one, two, collides) in [
            ("{schema}.{table}", ["s", "a b"], ["s", "a_b"], true),
            ("{schema}.{table}", ["a.b", "c"], ["a", "b.c"], true),
            ("{schema}", ["a b", "t"], ["a_b", "t"], true),
            ("{table}", ["one", "t"], ["two", "t"], false),
            ("{schema}", ["s", "a"], ["s", "b"], false),
            ("all", ["one", "a"], ["two", "b"], false),
        ] {
            let table = |id, names| TableTopic { id, names, template, topic: "same" };
            let mut owners = TopicOwners::default();
            owners.add(table(1, one));
            assert_eq!(owners.find_collision(table(2, two)).is_some(), collides, "{two:?}");
            assert_eq!(owners.find_collision(table(1, two)), None, "a table that was renamed");
        }
    }
}
