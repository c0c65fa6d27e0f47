//! Builds a [`Table`] from the log's description of it, the catalog, and a `[[source.table]]` rule.
//!
//! Invariant: how each column is sent is decided by `decide_schema`, which has no effects. What
//! follows only looks up types and prepares the JSON.

use hmac::Hmac;
use postrider_core::{Error, EventType, Result, Topic};
use postrider_postgres_replication::pgoutput::{Column, Relation};
use sha2::Sha256;
use tokio_postgres::types::Type;

use super::former_columns::TablePast;
use super::key_form::choose_key_order;
use super::names::{fill, fill_topic, name_member};
use super::op::OP_WORDS;
use super::row_key::{KeyChoice, KeyTraits, list_declared};
use super::{Table, TableColumn, Visibility, renames};
use crate::catalog::TableInfo;
use crate::config::{ChangesConfig, Envelope, TableConfig};
use crate::edition::{Edition, format_fingerprint};
use crate::envelope::layout::Layout;
use crate::session::state::TableSchema;
use crate::shared::SharedState;
use crate::values::write_string;

impl Table {
    /// Applies `rule` to the log's description of a table. `current` is `None` if the table is
    /// gone.
    ///
    /// # Errors
    /// `Permanent` if a column of the key is hidden and can't be hashed.
    pub(crate) async fn build(
        (shared, edition): (&SharedState, &Edition),
        relation: &Relation,
        current: Option<&TableInfo>,
        rule: &TableConfig,
        past: &TablePast,
    ) -> Result<Self> {
        let config = &shared.config;
        let envelope = config.envelope;
        let hasher = config.hash_secret.as_ref().and_then(|secret| edition.create_hasher(secret));
        let mut schema = decide_schema((config, edition), relation, current, rule, past)?;
        let used_hasher = if rule.hash.is_empty() { None } else { hasher.as_ref() };
        schema.form = describe_form(config, used_hasher);
        if hasher.is_none() {
            refuse_hashed_columns(&schema, relation, rule)?;
        }
        let columns = load_columns(shared, relation, &schema, rule).await?;
        let types = OP_WORDS.iter().map(|op| EventType::new(fill(&rule.event_type, relation, op)));
        let mut table = Self {
            key_indexes: Vec::new(),
            id: relation.id,
            is_debezium: envelope != Envelope::Native,
            has_whole_rows: !matches!(envelope, Envelope::Native | Envelope::Flat),
            is_flat: envelope.is_flat(),
            has_exact_keys: edition.has_exact_keys(),
            layout: Layout::default(),
            rule: rule.clone(),
            label: to_label(&schema.name),
            columns,
            order: current.map(|info| info.find_order(&schema.key)).unwrap_or_default(),
            key_traits: KeyTraits::new(relation, current, rule, &schema.key),
            topic: Topic::new(&*schema.topic)?,
            types: types.collect::<Result<_>>()?,
            hasher,
            schema,
        };
        let previous = past.schema.as_ref();
        table.arrange_key(current, previous, edition);
        if table.is_debezium {
            table.add_layout(shared, relation, previous).await?;
        }
        Ok(table)
    }

    /// Decides in which order and form the key's columns are written (`key_form.rs`).
    fn arrange_key(
        &mut self,
        current: Option<&TableInfo>,
        previous: Option<&TableSchema>,
        edition: &Edition,
    ) {
        // The first edition always wrote the stable form. It had no setting `key`, so a table with
        // that setting has no keys from then to keep.
        if self.is_debezium && (!edition.is_first() || !self.rule.key.is_empty()) {
            let declared = list_declared(current, &self.rule, &self.schema.key);
            let has_two = self.columns.iter().any(|one| one.is_key && one.kind.has_two_texts());
            self.schema.key_order =
                choose_key_order((&self.schema, previous), &self.rule, declared, has_two);
        }
        let is_stable = self.schema.key_order.is_empty();
        if is_stable {
            for column in self.columns.iter_mut().filter(|column| column.is_key) {
                column.kind.keep_stable_text();
            }
        }
        let order = if is_stable { &self.schema.key } else { &self.schema.key_order };
        let find = |name: &String| self.columns.iter().position(|one| one.name == *name);
        self.key_indexes = order.iter().filter_map(find).collect();
    }
}

/// Decides what a consumer sees of the table, except for `form` and the key's order and defaults.
fn decide_schema(
    (config, edition): (&ChangesConfig, &Edition),
    relation: &Relation,
    current: Option<&TableInfo>,
    rule: &TableConfig,
    past: &TablePast,
) -> Result<TableSchema> {
    let names = [&*relation.namespace, &*relation.name];
    let mut schema = TableSchema {
        name: names.join("."),
        topic: fill_topic(&rule.topic, names, config.envelope, edition),
        ..TableSchema::default()
    };

    // 1. Find the protected columns under new names first, so that none is picked as the key.
    let previous = past.schema.as_ref();
    let present = current.map(|info| &info.columns[..]);
    schema.numbers = renames::list_protected_numbers(rule, present.unwrap_or_default(), previous);
    schema.maybe_renamed =
        renames::list_maybe_renamed(relation, present, rule, previous, &schema.numbers);

    // 2. Choose the key. For a dropped table, the key of the last poll serves: the catalog has no
    //    key for it, and with a full replica identity the log names none.
    let previous = match past.find_sent() {
        Some(sent) => &sent.key[..],
        None if current.is_none() => &past.key,
        None => &[],
    };
    let maybe_renamed = &schema.maybe_renamed;
    let choice = KeyChoice { relation, current, rule, previous, maybe_renamed, config, edition };
    schema.key = choice.choose()?;

    // 3. Hide the columns that are gone and may have been protected. That spares the key.
    past.hide_gone_columns(&mut schema, relation, current, rule);

    // 4. List what is sent, and what is protected.
    for column in &relation.columns {
        let name = &column.name;
        if rule.is_protected(name) || schema.maybe_renamed.contains(name) {
            schema.protected.push(name.clone());
        }
        let visibility = find_visibility(&schema, rule, name);
        if visibility != Visibility::Hidden {
            let (type_id, modifier) = find_sent_type(column, visibility);
            schema.columns.push((name.clone(), type_id, modifier));
        }
    }
    Ok(schema)
}

/// Returns how a column is sent. A column of the key is always sent, if need be as its hash.
fn find_visibility(schema: &TableSchema, rule: &TableConfig, name: &String) -> Visibility {
    let is_listed = rule.columns.is_empty() || rule.columns.contains(name);
    let is_hashed = rule.hash.contains(name);
    let is_hidden = rule.hide.contains(name) || (schema.maybe_renamed.contains(name) && !is_hashed);
    if !schema.key.contains(name) && (is_hidden || !is_listed) {
        Visibility::Hidden
    } else if is_hidden || is_hashed {
        Visibility::Hashed
    } else {
        Visibility::Shown
    }
}

/// Returns the `oid` and modifier of the type that a consumer sees. A hash is a text.
fn find_sent_type(column: &Column, visibility: Visibility) -> (u32, i32) {
    match visibility {
        Visibility::Shown => (column.type_id, column.modifier),
        Visibility::Hashed | Visibility::Hidden => (Type::TEXT.oid(), -1),
    }
}

/// Fails if a column must be hashed. Without `hash_secret`, the settings allow no `hash`, so such a
/// column is a hidden one in the key.
fn refuse_hashed_columns(
    schema: &TableSchema,
    relation: &Relation,
    rule: &TableConfig,
) -> Result<()> {
    for Column { name, .. } in &relation.columns {
        if find_visibility(schema, rule, name) == Visibility::Hashed {
            return Err(Error::permanent(format!(
                "column {name:?} of {:?} is hidden and is now part of the table's key",
                schema.name
            ))
            .with_remedy("move it from the `hide` list to the `hash` list, and set hash_secret"));
        }
    }
    Ok(())
}

/// Looks up the columns' types, and returns all columns in the order of a row's values.
async fn load_columns(
    shared: &SharedState,
    relation: &Relation,
    schema: &TableSchema,
    rule: &TableConfig,
) -> Result<Vec<TableColumn>> {
    let visibility = |column: &Column| find_visibility(schema, rule, &column.name);
    let types = relation.columns.iter().map(|column| find_sent_type(column, visibility(column)));
    let types = Vec::from_iter(types);
    let types = shared.types.load(shared.store.connections(), &types, &shared.config).await?;
    let columns =
        relation.columns.iter().zip(types).map(|(column, (kind, type_name))| TableColumn {
            name: column.name.clone(),
            label: to_label(&name_member(&column.name, relation, shared.config.envelope)),
            kind,
            type_name,
            visibility: visibility(column),
            is_key: schema.key.contains(&column.name),
        });
    Ok(columns.collect())
}

/// Returns `TableSchema::form`. Releases have stored this text, so its format must not change.
fn describe_form(config: &ChangesConfig, hasher: Option<&Hmac<Sha256>>) -> String {
    let modes = config.to_modes().describe();
    format!("{:?} {:?} {}{modes}", config.envelope, config.bigint, format_fingerprint(hasher))
}

fn to_label(name: &str) -> Vec<u8> {
    let mut label = Vec::new();
    write_string(name.as_bytes(), &mut label);
    label
}
