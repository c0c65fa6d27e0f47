//! Resolves which column of an adopted table holds which part of an event.
//!
//! Invariant: the rules are those of the table's view (`mapped_field` and `mapped_columns` in
//! `schema/adopted/mapping.sql`), so the log and the table give the same event for a row.

use std::collections::{HashMap, HashSet};

use postrider_core::{Error, Result};
use postrider_postgres_replication::pgoutput::Column;
use serde_json::{Map, Value};
use tokio_postgres::types::Type;

/// Which column or constant gives each field of an event, as the JSON that `adopt_table` has
/// stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mapping(Map<String, Value>);

/// The server's domains, and the types whose text in the log differs from their cast to text.
#[derive(Debug, Default)]
pub(crate) struct TypeCatalog {
    /// The `oid` of each domain's base type, by the domain's `oid`.
    pub(crate) domains: HashMap<u32, u32>,
    /// The types whose cast to text can't be derived from their text in the log.
    pub(crate) unreadable: HashSet<u32>,
}

/// How a value's text in the log differs from its cast to `text`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TextFormat {
    Same,
    /// The log has `t` and `f`, and the cast gives `true` and `false`.
    Bool,
    /// The log has the trailing spaces of a `character(n)`, and the cast removes them.
    Padded,
    /// The log omits a single host's prefix length, and the cast adds `/32` or `/128`.
    Inet,
}

/// Where a part of an event comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FieldSource {
    Constant(String),
    Column { index: usize, form: TextFormat },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimestampSource {
    Zoned(usize),
    /// A `timestamp` column, which is read in the mapping's time zone.
    Local(usize),
    Millis(usize),
    /// Not mapped: the commit time is used.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HeadersSource {
    Nothing,
    /// A JSON column that holds the headers as an object.
    Json(FieldSource),
    Text(FieldSource),
    /// Each header's name, and the source of its value.
    Columns(Vec<(String, FieldSource)>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PayloadSource {
    Bytes(usize),
    Text(FieldSource),
}

/// A mapping whose column names are resolved to indexes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResolvedMapping {
    pub(crate) id: FieldSource,
    /// Whether the id is an integer, which is unique only within its table.
    pub(crate) id_is_number: bool,
    pub(crate) key: FieldSource,
    pub(crate) topic: FieldSource,
    pub(crate) event_type: FieldSource,
    pub(crate) payload: PayloadSource,
    pub(crate) content_type: Option<FieldSource>,
    /// The content type for a row that has none.
    pub(crate) default_content_type: &'static str,
    pub(crate) at: TimestampSource,
    pub(crate) headers: HeadersSource,
    /// The indexes of the columns `postrider_xid` and `postrider_seq`, which `adopt_table` adds.
    pub(crate) xid: Option<usize>,
    pub(crate) seq: Option<usize>,
}

/// Why a mapping of columns to an event's fields does not fit the table's columns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MappingError {
    /// The table has no column for the event's field that the first text names. The second text is
    /// the column's name, if the mapping gives one.
    Missing(String, Option<String>),
    /// The names of an event's field and of its column. The column's cast to text can't be derived
    /// from its value in the log.
    Unreadable(String, String),
}

impl Mapping {
    /// Returns the time zone for a `timestamp` without a zone; `None` for UTC.
    pub(crate) fn time_zone(&self) -> Option<&str> {
        self.0.get("time_zone")?.as_str().filter(|zone| !["UTC", "Etc/UTC"].contains(zone))
    }

    /// # Errors
    /// `Corrupt` if the text is not a JSON object.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        serde_json::from_str(text).map(Self).map_err(|error| {
            Error::corrupt("the mapping of the adopted table is not a JSON object")
                .with_source(error)
        })
    }

    /// Finds the column for each part of an event among `columns`.
    pub(crate) fn resolve(
        &self,
        columns: &[Column],
        types: &TypeCatalog,
    ) -> Result<ResolvedMapping, MappingError> {
        let fit = ColumnResolver { columns, types };
        let needed = |field: &str, defaults: &[&str]| {
            let found = fit.resolve_field(field, self.0.get(field), defaults)?;
            found.ok_or_else(|| MappingError::Missing(field.to_owned(), None))
        };
        let given = |field: &'static str| fit.resolve_field(field, self.0.get(field), &[field]);
        let id = needed("id", &["id"])?;
        let payload = needed("payload", &["payload"])?;
        let is = |part: &FieldSource, types: &[Type]| {
            fit.column_type(part).is_some_and(|found| types.contains(&found))
        };
        let (payload, default_content_type) = match payload {
            FieldSource::Column { index, .. } if is(&payload, &[Type::BYTEA]) => {
                (PayloadSource::Bytes(index), "application/octet-stream")
            }
            _ if is(&payload, &[Type::JSON, Type::JSONB]) => {
                (PayloadSource::Text(payload), "application/json")
            }
            _ => (PayloadSource::Text(payload), "text/plain; charset=utf-8"),
        };
        let at = match given("created_at")? {
            Some(part @ FieldSource::Column { index, .. }) => match fit.column_type(&part) {
                Some(Type::TIMESTAMPTZ) => TimestampSource::Zoned(index),
                Some(Type::TIMESTAMP) if self.0.get("time_zone") != Some(&Value::Null) => {
                    TimestampSource::Local(index)
                }
                Some(Type::INT8) => TimestampSource::Millis(index),
                _ => TimestampSource::Unknown,
            },
            Some(FieldSource::Constant(_)) | None => TimestampSource::Unknown,
        };
        let own = |name: &str| columns.iter().position(|column| column.name == name);
        Ok(ResolvedMapping {
            id_is_number: is(&id, &[Type::INT2, Type::INT4, Type::INT8]),
            id,
            key: needed("key", &["aggregateid", "aggregate_id", "key"])?,
            topic: needed("topic", &["aggregatetype", "aggregate_type", "topic"])?,
            event_type: needed("type", &["type"])?,
            payload,
            content_type: given("content_type")?,
            default_content_type,
            at,
            headers: self.resolve_headers(&fit)?,
            xid: own("postrider_xid"),
            seq: own("postrider_seq"),
        })
    }

    fn resolve_headers(&self, fit: &ColumnResolver<'_>) -> Result<HeadersSource, MappingError> {
        let wanted = self.0.get("headers");
        if let Some(Value::Object(by_name)) = wanted.and_then(|wanted| wanted.get("columns")) {
            let mut found = Vec::with_capacity(by_name.len());
            for (name, wanted) in by_name {
                if let Some(part) = fit.resolve_field("headers", Some(wanted), &[])? {
                    found.push((name.clone(), part));
                }
            }
            // The view builds a `jsonb` object, which orders its keys by length and then by bytes.
            found.sort_by(|(a, _), (b, _)| (a.len(), a).cmp(&(b.len(), b)));
            return Ok(HeadersSource::Columns(found));
        }
        Ok(match fit.resolve_field("headers", wanted, &["headers"])? {
            None => HeadersSource::Nothing,
            Some(part) => match fit.column_type(&part) {
                Some(Type::JSON | Type::JSONB) => HeadersSource::Json(part),
                _ => HeadersSource::Text(part),
            },
        })
    }
}

/// Resolves a mapping's fields against a table's columns.
struct ColumnResolver<'a> {
    columns: &'a [Column],
    types: &'a TypeCatalog,
}

impl ColumnResolver<'_> {
    /// Finds the column or constant for an event's field. `wanted` is what the mapping says for the
    /// field. If it says nothing, the first column name in `defaults` that the table has is used.
    fn resolve_field(
        &self,
        field: &str,
        wanted: Option<&Value>,
        defaults: &[&str],
    ) -> Result<Option<FieldSource>, MappingError> {
        let find_index = |name: &str| self.columns.iter().position(|column| column.name == name);
        let index = match wanted {
            None => match defaults.iter().find_map(|name| find_index(name)) {
                Some(index) => index,
                None => return Ok(None),
            },
            Some(wanted) => {
                if let Some(Value::String(text)) = wanted.get("value") {
                    return Ok(Some(FieldSource::Constant(text.clone())));
                }
                let name = wanted.as_str().map_or_else(|| wanted.to_string(), str::to_owned);
                find_index(&name)
                    .ok_or_else(|| MappingError::Missing(field.to_owned(), Some(name)))?
            }
        };
        let column = &self.columns[index];
        let base_type = self.types.domains.get(&column.type_id).copied().unwrap_or(column.type_id);
        if self.types.unreadable.contains(&base_type) {
            return Err(MappingError::Unreadable(field.to_owned(), column.name.clone()));
        }
        let form = match Type::from_oid(base_type) {
            Some(Type::BOOL) => TextFormat::Bool,
            Some(Type::BPCHAR) => TextFormat::Padded,
            Some(Type::INET) => TextFormat::Inet,
            _ => TextFormat::Same,
        };
        Ok(Some(FieldSource::Column { index, form }))
    }

    /// Returns the type of a field's column, if that is a built-in type. A domain is not resolved.
    fn column_type(&self, part: &FieldSource) -> Option<Type> {
        let FieldSource::Column { index, .. } = part else { return None };
        self.columns.get(*index).and_then(|column| Type::from_oid(column.type_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn columns(of: &[(&str, Type)]) -> Vec<Column> {
        let column = |(name, ty): &(&str, Type)| Column {
            name: (*name).to_owned(),
            type_id: ty.oid(),
            modifier: -1,
            key: false,
        };
        of.iter().map(column).collect()
    }

    fn same(index: usize) -> FieldSource {
        FieldSource::Column { index, form: TextFormat::Same }
    }

    fn debezium_columns() -> Vec<Column> {
        columns(&[
            ("id", Type::UUID),
            ("aggregatetype", Type::VARCHAR),
            ("aggregateid", Type::VARCHAR),
            ("type", Type::VARCHAR),
            ("payload", Type::JSONB),
        ])
    }

    #[test]
    fn debeziums_columns_need_no_mapping() {
        let mapping = Mapping::parse("{}").expect("an object");
        let resolved =
            mapping.resolve(&debezium_columns(), &TypeCatalog::default()).expect("it fits");
        assert_eq!(
            (resolved.key, resolved.topic, resolved.event_type),
            (same(2), same(1), same(3))
        );
        assert_eq!(resolved.payload, PayloadSource::Text(same(4)));
        assert_eq!(resolved.default_content_type, "application/json");
        assert_eq!((resolved.id, resolved.id_is_number), (same(0), false));
        assert_eq!(
            (resolved.at, resolved.headers),
            (TimestampSource::Unknown, HeadersSource::Nothing)
        );
        assert_eq!((resolved.xid, resolved.seq), (None, None));
    }

    #[test]
    fn constants_headers_and_types_are_as_the_view_has_them() {
        let mapping = r#"{"topic": {"value": "orders"}, "key": "customer",
            "headers": {"columns": {"long": "type", "b": "flag", "a": {"value": "x"}}}}"#;
        let of = columns(&[
            ("id", Type::INT4),
            ("customer", Type::BPCHAR),
            ("flag", Type::BOOL),
            ("type", Type::TEXT),
            ("payload", Type::BYTEA),
            ("created_at", Type::INT8),
            ("postrider_xid", Type::XID8),
            ("postrider_seq", Type::INT8),
        ]);
        let resolved =
            Mapping::parse(mapping).expect("an object").resolve(&of, &TypeCatalog::default());
        let resolved = resolved.expect("it fits");
        assert_eq!(resolved.topic, FieldSource::Constant("orders".to_owned()));
        assert_eq!(resolved.key, FieldSource::Column { index: 1, form: TextFormat::Padded });
        assert!(resolved.id_is_number);
        assert_eq!(
            (resolved.payload, resolved.at),
            (PayloadSource::Bytes(4), TimestampSource::Millis(5))
        );
        assert_eq!((resolved.xid, resolved.seq), (Some(6), Some(7)));
        let headers = [
            ("a".to_owned(), FieldSource::Constant("x".to_owned())),
            ("b".to_owned(), FieldSource::Column { index: 2, form: TextFormat::Bool }),
            ("long".to_owned(), same(3)),
        ];
        assert_eq!(resolved.headers, HeadersSource::Columns(headers.to_vec()));
    }

    #[test]
    fn what_does_not_fit_is_named() {
        let fit = |mapping: &str, types: &TypeCatalog| {
            Mapping::parse(mapping)
                .expect("an object")
                .resolve(&debezium_columns(), types)
                .expect_err("no")
        };
        let none = TypeCatalog::default();
        let missing = |field: &str, name: &str| {
            MappingError::Missing(
                field.to_owned(),
                Some(name).filter(|n| !n.is_empty()).map(Into::into),
            )
        };
        assert_eq!(fit(r#"{"payload": "body"}"#, &none), missing("payload", "body"));
        assert_eq!(fit(r#"{"headers": {"columns": {"h": "x"}}}"#, &none), missing("headers", "x"));
        let mut few = debezium_columns();
        few.remove(2);
        let mismatch = Mapping::parse("{}").expect("an object").resolve(&few, &none);
        assert_eq!(mismatch, Err(missing("key", "")));
        let unreadable = TypeCatalog {
            unreadable: HashSet::from([Type::JSONB.oid()]),
            ..TypeCatalog::default()
        };
        let mismatch = MappingError::Unreadable("payload".to_owned(), "payload".to_owned());
        assert_eq!(fit("{}", &unreadable), mismatch);
    }
}
