//! Adds to a table what only Debezium's envelopes need: the schemas of its rows and keys.
//!
//! Invariant: a key's schema keeps the defaults that it was first sent with.

use postrider_core::Result;
use postrider_postgres_replication::pgoutput::Relation;
use postrider_postgres_session::{ReadCell, only_row};

use super::names::name_member;
use super::{Table, TableColumn, Visibility};
use crate::catalog::list_defaults;
use crate::envelope::layout::{Layout, SchemaField};
use crate::session::state::TableSchema;
use crate::shared::SharedState;

impl Table {
    /// Fills in `layout`. The key must be arranged already.
    pub(super) async fn add_layout(
        &mut self,
        shared: &SharedState,
        relation: &Relation,
        previous: Option<&TableSchema>,
    ) -> Result<()> {
        let envelope = shared.config.envelope;
        if self.has_exact_keys && envelope.has_schemas() {
            self.load_key_defaults(shared, previous).await?;
        }
        let sql = "SELECT current_database()::text";
        let rows = shared.store.connections().query("read the database's name", sql, &[]).await?;
        let names = [only_row(&rows)?.cell(0)?, &*relation.namespace, &*relation.name];
        let defaults = self.schema.key_defaults.as_ref();
        let describe = |index: usize| {
            let column = &self.columns[index];
            SchemaField {
                name: name_member(&column.name, relation, envelope),
                kind: &column.kind,
                is_required: self.is_required(column),
                default: defaults.and_then(|all| all.get(&column.name)).cloned(),
            }
        };
        let is_sent = |index: &usize| self.columns[*index].visibility != Visibility::Hidden;
        let sent = Vec::from_iter((0..self.columns.len()).filter(is_sent).map(describe));
        let key = Vec::from_iter(self.key_indexes.iter().copied().map(describe));
        self.layout = Layout::new(envelope, names, self.topic.as_str(), &sent, &key);
        Ok(())
    }

    fn is_required(&self, column: &TableColumn) -> bool {
        column.is_key && !self.key_traits.nullable.contains(&column.name)
    }

    /// Reads the defaults of a new key. A known key keeps those that it was first sent with: the
    /// log has no defaults, so a change that is read again could otherwise get another key.
    async fn load_key_defaults(
        &mut self,
        shared: &SharedState,
        previous: Option<&TableSchema>,
    ) -> Result<()> {
        let known = previous.filter(|previous| previous.has_same_key_values(&self.schema));
        self.schema.key_defaults = known.and_then(|known| known.key_defaults.clone());
        if self.schema.key_defaults.is_none() {
            let defaults = list_defaults(shared.store.connections(), self.id).await?;
            let defaults = defaults.into_iter().filter_map(|(name, expression)| {
                let column = self.columns.iter().find(|one| one.name == name)?;
                let json = column.kind.format_default(&expression)?;
                // Kafka Connect would read a NULL as the default, which is another row's key.
                let is_sent = self.is_required(column) && column.visibility == Visibility::Shown;
                is_sent.then_some((name, json))
            });
            self.schema.key_defaults = Some(defaults.collect());
        }
        Ok(())
    }
}
