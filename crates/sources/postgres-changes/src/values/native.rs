//! Writes the value of each type for Postrider's own envelope.
//!
//! Invariant: two different values of a type never get the same JSON. A value that has no
//! unambiguous JSON form becomes a string with PostgreSQL's text.

use super::kind::{ColumnType, Kind};
use super::scalars::{
    write_boolean, write_document, write_hex_as_base64, write_number, write_string,
};
use super::scan::{Scanner, write_hstore, write_vector};
use super::time::{DateParts, Interval, write_time_with_zone};
use crate::config::BigintForm;

/// PostgreSQL's `MAXDIM`.
const MAX_DIMENSIONS: usize = 6;

impl ColumnType {
    /// Appends the JSON of a value that is not NULL.
    pub(crate) fn write(&self, text: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        if self.write_form(text, out).is_none() {
            out.truncate(start);
            write_string(text, out);
        }
    }

    /// Appends the value in its type's own form. Returns `None` if it must be written as its text.
    fn write_form(&self, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let mut parts = Scanner(text);
        match &self.kind {
            Kind::Text
            | Kind::NamedText(_)
            | Kind::Uuid
            | Kind::Enum(_)
            | Kind::Bigint(BigintForm::Text)
            | Kind::Numeric
            | Kind::Money { .. }
            | Kind::Bit
            | Kind::Varbit
            | Kind::Time
            | Kind::Point
            | Kind::Geometry(_) => None,
            Kind::Boolean => write_boolean(text, out),
            Kind::Smallint
            | Kind::Integer
            | Kind::Bigint(BigintForm::Number)
            | Kind::Oid
            | Kind::Real
            | Kind::Double => write_number(text, out),
            Kind::Bytea => write_hex_as_base64(text.strip_prefix(b"\\x")?, out),
            Kind::Jsonb => write_document(text, out),
            Kind::Date | Kind::Timestamp => DateParts::split(text, b"")?.write(b"", out),
            Kind::TimestampTz => DateParts::split(text, b"+00")?.write(b"Z", out),
            Kind::TimeTz => write_time_with_zone(text, out),
            Kind::Interval => Interval::parse(text)?.write(out),
            Kind::Hstore => write_hstore(text, out),
            Kind::Vector { .. } => write_vector(text, &write_number, out),
            Kind::Array { element, delimiter } => {
                // The brackets of an element that is an array or `jsonb` would look like a further
                // dimension.
                let has_brackets = matches!(element.kind, Kind::Array { .. } | Kind::Jsonb);
                let dimensions = if has_brackets { 1 } else { MAX_DIMENSIONS };
                let write_element = |text: &[u8], out: &mut Vec<u8>| {
                    element.write(text, out);
                    Some(())
                };
                parts.write_array(*delimiter, dimensions, &write_element, out)?;
                parts.finish()
            }
            Kind::Range(bound) => bound.write_range(&mut parts, out).and_then(|()| parts.finish()),
            Kind::Multirange(bound) => {
                parts.write_list(b',', out, &|ranges, out| bound.write_range(ranges, out))?;
                parts.finish()
            }
            Kind::Composite(attributes) => write_composite(attributes, parts, out),
        }
    }

    /// Consumes and appends a field of a range or a composite. An empty field is NULL.
    fn write_field(&self, parts: &mut Scanner<'_>, ends: [u8; 2], out: &mut Vec<u8>) -> Option<()> {
        match parts.take_part(ends, b"")? {
            Some(field) => self.write(&field, out),
            None => out.extend_from_slice(b"null"),
        }
        Some(())
    }

    /// Consumes and appends a range of this type.
    fn write_range(&self, parts: &mut Scanner<'_>, out: &mut Vec<u8>) -> Option<()> {
        let open = parts.take_one_of(b"[(")?;
        out.extend_from_slice(b"{\"lower\":");
        self.write_field(parts, *b",,", out)?;
        parts.take_one_of(b",")?;
        out.extend_from_slice(b",\"upper\":");
        self.write_field(parts, *b"])", out)?;
        out.extend_from_slice(b",\"bounds\":\"");
        out.extend([open, parts.take_one_of(b"])")?, b'"', b'}']);
        Some(())
    }
}

/// Appends a composite as an object. Fails if the value has more or fewer fields than the type has
/// now.
fn write_composite(
    attributes: &[(String, ColumnType)],
    mut fields: Scanner<'_>,
    out: &mut Vec<u8>,
) -> Option<()> {
    fields.take_one_of(b"(")?;
    out.push(b'{');
    for (index, (name, attribute)) in attributes.iter().enumerate() {
        if index > 0 {
            out.push(fields.take_one_of(b",")?);
        }
        write_string(name.as_bytes(), out);
        out.push(b':');
        attribute.write_field(&mut fields, *b",)", out)?;
    }
    fields.take_one_of(b")")?;
    out.push(b'}');
    fields.finish()
}
