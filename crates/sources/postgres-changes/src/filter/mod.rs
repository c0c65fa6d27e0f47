//! Compiles a `[[source.table]]` rule's `filter`, an SQL condition that the server evaluates for
//! the relay.
//!
//! Invariant: the stream, a snapshot and `init` all compile a condition here, in the same way.

mod columns;
mod compiler;
mod predicate;
mod statement;

use postrider_core::{Notice, Result};
use postrider_postgres_replication::pgoutput::{Column, Relation};
use postrider_postgres_session::{Connections, Param, ReadCell, only_row};
use tokio_postgres::types::Type;

use crate::catalog::TableInfo;
use crate::config::TableConfig;
use crate::filter::columns::BoundColumn;
use crate::filter::compiler::{Input, PredicateBuilder};
use crate::publication::remedy::advise_full_identity;
use crate::table::row_key::has_old_rows;
use crate::table::to_relation;

pub(crate) use columns::{FilterState, may_name};
pub(crate) use predicate::{NeededTexts, Predicate, Texts, Verdict};

/// Reads a generated column's expression. It waits for a lock on table `$1`, so it runs only for a
/// generated column that the log lacks.
const EXPRESSION: &str =
    "SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE adrelid = $1 AND adnum = $2";

/// Whether publication `$2` has a row filter for table `$1`. It locks no table.
const HAS_ROW_FILTER: &str = "SELECT EXISTS (SELECT FROM pg_publication_rel AS r
    JOIN pg_publication AS p ON p.oid = r.prpubid AND p.pubname = $2
    WHERE r.prrelid = $1 AND to_jsonb(r) ->> 'prqual' IS NOT NULL)";

pub(crate) async fn has_row_filter(connections: &Connections, info: &TableInfo) -> Result<bool> {
    let params: [Param<'_>; 2] = [(&info.id, Type::OID), (&info.publication, Type::TEXT)];
    only_row(&connections.query("check the publications", HAS_ROW_FILTER, &params).await?)?.cell(0)
}

/// Compiles the filter for rows that `relation` describes. `current` is `None` if the table is
/// gone. The inner error says why the condition does not fit these rows.
pub(crate) async fn compile(
    connections: &Connections,
    (rule, state): (&TableConfig, &FilterState),
    relation: &Relation,
    current: Option<&TableInfo>,
) -> Result<Result<Predicate, String>> {
    let condition = rule.filter.as_deref().unwrap_or("true");
    let present = current.map_or(&[][..], |info| &info.columns);
    let mut builder = PredicateBuilder::new(condition, relation, find_alias(rule, relation));
    for bound in &state.columns {
        let column = bound.find(present);
        if let Some(index) = bound.locate(relation, present) {
            builder.inputs.push(Input::new(&bound.name, bound.number, relation, index));
        } else if let Some(column) = column.filter(|column| !column.generated.is_empty()) {
            let params: [Param<'_>; 2] = [(&relation.id, Type::OID), (&column.number, Type::INT2)];
            for row in connections.query("read a generated column", EXPRESSION, &params).await? {
                builder.add_generated(&bound.name, column, row.cell(0)?);
            }
        }
    }
    // Add the named columns that were dropped before the relay could learn their numbers.
    for (index, Column { name, .. }) in relation.columns.iter().enumerate() {
        if may_name(condition, name) && !state.columns.iter().any(|bound| bound.name == *name) {
            builder.inputs.push(Input::new(name, 0, relation, index));
        }
    }
    for column in present {
        if builder.generated.iter().any(|(_, sql)| may_name(sql, &column.name))
            && let Some(index) = BoundColumn::new(column).locate(relation, present)
        {
            builder.generated_inputs.push(Input::new(&column.name, column.number, relation, index));
        }
    }
    builder.compile(connections).await
}

/// Compiles the filter for the table as the catalog has it, for rows that have all its columns.
pub(crate) async fn compile_present(
    connections: &Connections,
    entry: (&TableConfig, &FilterState),
    info: &TableInfo,
) -> Result<Result<Predicate, String>> {
    let columns = info.columns.iter().map(|column| Column {
        name: column.name.clone(),
        type_id: column.type_id,
        modifier: column.modifier,
        key: false,
    });
    let relation = Relation { columns: columns.collect(), ..to_relation(info) };
    compile(connections, entry, &relation, Some(info)).await
}

/// Returns the schema and table by which the condition may qualify a column. For a renamed table or
/// a partition, they come from the `name` of the `[[source.table]]` rule, unless that is a pattern.
fn find_alias<'a>(rule: &'a TableConfig, relation: &'a Relation) -> (&'a str, &'a str) {
    let is_own =
        rule.is_pattern() || rule.name == format!("{}.{}", relation.namespace, relation.name);
    let named = if is_own { None } else { rule.name.split_once('.') };
    named.unwrap_or((&relation.namespace, &relation.name))
}

/// Returns why the `[[source.table]]` rule's filter can't be applied to a table, with the remedy.
pub(crate) async fn find_problem(
    connections: &Connections,
    info: &TableInfo,
    rule: &TableConfig,
) -> Result<Option<Notice>> {
    let Some(condition) = &rule.filter else { return Ok(None) };
    let mut state = FilterState::default();
    state.bind(Some(condition), &info.columns, &[].into());
    let predicate = match compile_present(connections, (rule, &state), info).await? {
        Ok(predicate) => predicate,
        Err(reason) => {
            return Ok(Some(
                Notice::new(None, format!("its filter {condition:?} is refused: {reason}"))
                    .with_remedy(format!(
                        "correct `filter` in the [[source.table]] named {:?}",
                        rule.name
                    )),
            ));
        }
    };
    let needs_old_row = info.has_identity && !info.is_full && has_old_rows(rule);
    let mut used = predicate.indexes.iter().filter_map(|index| info.columns.get(*index));
    let outside = used.find(|column| needs_old_row && !info.is_key(&column.name));
    let Some(column) = outside else { return Ok(None) };
    Ok(Some(
        Notice::new(
            None,
            format!(
                "its filter uses column {:?}, which is not in its replica identity, so the log \
                 does not show whether an updated or deleted row met the filter",
                column.name
            ),
        )
        .with_remedy(advise_full_identity(info)),
    ))
}
