//! Chooses the form of a key in Debezium's envelope: Debezium's own, or the stable form, which has
//! the table's column order and writes a few types differently.
//!
//! Invariant: a key keeps the form that a consumer knows. The keys that `find_deletes` stores can
//! outlast a table's state, so they always have the stable form. In another form, a row that exists
//! would look deleted.

use crate::config::TableConfig;
use crate::session::state::TableSchema;

/// Returns the key's columns in Debezium's order, or an empty list for the stable form, which has
/// the table's column order. `declared` has the columns in the index's order. `has_two_texts` says
/// whether the two forms write some key value differently.
pub(crate) fn choose_key_order(
    (schema, previous): (&TableSchema, Option<&TableSchema>),
    rule: &TableConfig,
    declared: Vec<String>,
    has_two_texts: bool,
) -> Vec<String> {
    if rule.find_deletes {
        return Vec::new();
    }
    if let Some(previous) = previous.filter(|previous| previous.has_same_key_values(schema)) {
        return previous.key_order.clone();
    }
    let is_fitting =
        declared.len() == schema.key.len() && schema.key.iter().all(|one| declared.contains(one));
    let order = if is_fitting { declared } else { schema.key.clone() };
    if has_two_texts || order != schema.key { order } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_keeps_the_form_that_a_consumer_knows() {
        let stored = r#"{"name":"s.t","topic":"s.t","form":"Debezium Number []","key":["a","b"],
            "columns":[["a",23,-1],["b",23,-1]],"protected":[],"inherited":[],"numbers":[]}"#;
        let stable: TableSchema = serde_json::from_str(stored).unwrap();
        let declared = || vec!["b".to_owned(), "a".to_owned()];
        let own = TableSchema { key_order: declared(), ..stable.clone() };
        let native = TableSchema { form: "Native Number []".to_owned(), ..stable.clone() };
        let rule = TableConfig::new("s.t");
        let choose =
            |previous, rule| choose_key_order((&stable, previous), rule, declared(), false);
        assert_eq!(choose(None, &rule), ["b", "a"]);
        assert_eq!(choose(Some(&own), &rule), ["b", "a"]);
        assert_eq!(choose(Some(&native), &rule), ["b", "a"]);
        assert!(choose(Some(&stable), &rule).is_empty());
        let listing = rule.clone().find_deletes(true);
        assert!(choose(Some(&own), &listing).is_empty());
        assert!(!own.has_same_key(&stable));
    }
}
