//! Fills the names of an outbox's tables and functions into SQL texts.
//!
//! Invariant: a name from outside reaches SQL only through `quote_identifier` or `quote_literal`.

use std::borrow::Cow;

use postrider_core::Result;
use postrider_postgres_connect::format_text_settings;
use postrider_postgres_session::{Connections, ReadCell, quote_identifier, quote_literal};
use tokio_postgres::types::Type;

use crate::config::PayloadType;
use crate::schema::find_template;
use crate::scripts::VERSION;
use crate::substitutes::{self, Substitutes};

/// The estimated size of a record without its payload, in bytes. SQL counts it against a page's
/// limit.
const RECORD_BYTES: usize = 256;

/// Selects the table behind the outbox's view, or NULL if the outbox is not an adopted table. It
/// reads only the catalogue, so it needs none of the functions for adopted tables.
const ADOPTED_TABLE: &str = "(SELECT d.refobjid FROM pg_rewrite AS r JOIN pg_depend AS d
        ON d.classid = r.tableoid AND d.objid = r.oid AND d.refclassid = 'pg_class'::regclass
    WHERE r.ev_class = to_regclass({outbox_table_text}) AND r.rulename = '_RETURN'
        AND d.refobjid <> r.ev_class AND d.refobjid IS DISTINCT FROM to_regclass({outbox_kept_text})
        AND d.refobjid IS DISTINCT FROM to_regclass({outbox_rows_text}) LIMIT 1)";

/// The names of one outbox.
#[derive(Debug, Clone)]
pub struct Names {
    schema: String,
    outbox: String,
    payload: PayloadType,
    pub(crate) substitutes: Substitutes,
}

impl Names {
    pub(crate) fn new(schema: &str, outbox: &str, payload: PayloadType) -> Self {
        let substitutes = Substitutes::default();
        Self { schema: schema.to_owned(), outbox: outbox.to_owned(), payload, substitutes }
    }

    /// Returns the names of an outbox in the same schema.
    pub(crate) fn with_outbox(&self, outbox: &str, payload: PayloadType) -> Self {
        Self { outbox: outbox.to_owned(), payload, ..self.clone() }
    }

    /// Reads which of Postrider's objects have the suffix `$pr`, because the application has taken
    /// their usual names. The names of an opened store include these already.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    pub async fn with_substitutes(mut self, connections: &Connections) -> Result<Self> {
        let params = [(&self.schema as _, Type::TEXT)];
        let rows = connections.query("read the tables' names", substitutes::LIST, &params).await?;
        self.substitutes.0 = rows.iter().map(|row| row.cell(0)).collect::<Result<_>>()?;
        Ok(self)
    }

    /// Returns the outbox's name, unquoted.
    pub fn outbox(&self) -> &str {
        &self.outbox
    }

    /// Returns the schema's name, unquoted.
    pub fn schema(&self) -> &str {
        &self.schema
    }

    pub(crate) fn payload(&self) -> PayloadType {
        self.payload
    }

    /// Returns the class of this outbox's advisory locks. It is the FNV-1a hash of the schema's and
    /// the outbox's names, so that two outboxes of one database do not wait for each other.
    pub(crate) fn lock_class(&self) -> i32 {
        let name = format!("postrider\0{}\0{}", self.schema, self.outbox);
        let hash = name
            .bytes()
            .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        i32::from_be_bytes(hash.to_be_bytes())
    }

    /// Replaces placeholders such as `{schema}` and `{outbox_tick}` with quoted names. Unknown
    /// placeholders stay. `schema/README.md` explains them.
    pub fn fill(&self, sql: &str) -> String {
        let mut text = String::with_capacity(sql.len() + sql.len() / 4);
        let sql = self.protect_quoting(sql);
        let sql = self.substitutes.apply(&sql);
        let mut rest = &*sql;
        while let Some(open) = rest.find('{') {
            // A brace that opens JSON may have no partner, and must not swallow a placeholder.
            if rest[open..].starts_with("{\"") {
                text.push_str(&rest[..=open]);
                rest = &rest[open + 1..];
                continue;
            }
            let Some(length) = rest[open..].find('}') else { break };
            let name = &rest[open + 1..open + length];
            text.push_str(&rest[..open]);
            match self.resolve_placeholder(name) {
                Some(value) => text.push_str(&value),
                None => text.push_str(&rest[open..=open + length]),
            }
            rest = &rest[open + length + 1..];
        }
        text.push_str(rest);
        text
    }

    /// Rewrites a SQL text so that a `$` or a line break in the names cannot end a comment or a
    /// dollar-quoted body. It removes comment lines, and makes each dollar tag longer than the
    /// names.
    fn protect_quoting<'a>(&self, sql: &'a str) -> Cow<'a, str> {
        if ![&self.schema, &self.outbox].iter().any(|name| name.contains(['$', '\n', '\r'])) {
            return Cow::Borrowed(sql);
        }
        let lines = sql.split_inclusive('\n');
        let code: String = lines.filter(|line| !line.trim_start().starts_with("--")).collect();
        let padding = "_".repeat(self.schema.len() + self.outbox.len());
        let pieces = code.split_inclusive('$').map(|piece| match piece.strip_suffix('$') {
            Some(tag) if !tag.is_empty() && tag.bytes().all(|byte| byte.is_ascii_lowercase()) => {
                format!("{tag}{padding}$")
            }
            _ => piece.to_owned(),
        });
        Cow::Owned(pieces.collect())
    }

    fn resolve_placeholder(&self, name: &str) -> Option<String> {
        let schema = quote_identifier(&self.schema);
        let json = self.payload == PayloadType::Json;
        let part = |suffix: &str| self.substitutes.name_part(&self.outbox, suffix);
        Some(match name {
            "schema" => schema,
            "schema_text" => quote_literal(&self.schema),
            "schema_ident_text" => quote_literal(&schema),
            "outbox_text" => quote_literal(&self.outbox),
            // The outbox table's qualified name as a literal, for a cast to regclass.
            "outbox_table_text" => {
                quote_literal(&format!("{schema}.{}", quote_identifier(&self.outbox)))
            }
            "outbox_ident_text" => quote_literal(&quote_identifier(&self.outbox)),
            "payload" => (if json { "json" } else { "bytea" }).to_owned(),
            "payload_type_text" => quote_literal(if json { "json" } else { "bytea" }),
            "payload_out" if json => "convert_to(l.payload::text, 'UTF8')".to_owned(),
            "payload_out" => "l.payload".to_owned(),
            "payload_in" if json => "convert_from(e.payload, 'UTF8')::json".to_owned(),
            "payload_in" => "e.payload".to_owned(),
            "content_type_text" if json => quote_literal("application/json"),
            "content_type_text" => quote_literal("application/octet-stream"),
            "record_bytes" => RECORD_BYTES.to_string(),
            // These are `SET` clauses of a function, so they also apply behind a pooler and to
            // readers that use plain SQL.
            "text_settings" => format_text_settings(" SET ", ""),
            "row_security" => "off".to_owned(),
            "lock_class" => self.lock_class().to_string(),
            "version" => VERSION.to_string(),
            "adopted_table" => self.fill(ADOPTED_TABLE),
            // Only an adopted table has statements at these places.
            _ if name.starts_with("hook_") => String::new(),
            _ if name.ends_with("_template_text") => {
                quote_literal(&self.substitutes.apply(find_template(name)?))
            }
            _ => {
                let rest = name.strip_prefix("outbox")?;
                let legal = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_';
                if !rest.bytes().all(legal) || !(rest.is_empty() || rest.starts_with('_')) {
                    return None;
                }
                match rest.strip_suffix("_text") {
                    // The relation's qualified name as a literal, for a cast to regclass.
                    Some(rest) => {
                        quote_literal(&format!("{schema}.{}", quote_identifier(&part(rest))))
                    }
                    None => quote_identifier(&part(rest)),
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_from_outside_are_quoted_wherever_they_stand() {
        let names = Names::new("a\"; drop", "o'x\\", PayloadType::Bytea);
        assert_eq!(
            names.fill("{schema}.{outbox_tick} {outbox_text} {outbox_seq_text} {other} '{}'"),
            "\"a\"\"; drop\".\"o'x\\_tick\" E'o''x\\\\' \
             E'\"a\"\"; drop\".\"o''x\\\\_seq\"' {other} '{}'"
        );
    }

    #[test]
    fn outboxes_lock_apart() {
        let class = |schema, outbox| Names::new(schema, outbox, PayloadType::Bytea).lock_class();
        assert_ne!(class("postrider", "outbox"), class("postrider", "orders"));
        assert_ne!(class("a", "bc"), class("ab", "c"));
    }
}
