//! Looks up types in the database's catalog.
//!
//! Invariant: a built-in type is recognised by its `oid`, and an extension's type by its extension.
//! A user's type of the same name is never mistaken for either.

use std::collections::HashMap;
use std::sync::Arc;

use postrider_core::Result;
use postrider_postgres_session::{Connections, ReadCell};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::kind::{ColumnType, Kind};
use crate::config::ChangesConfig;

/// Arrays, ranges and composites that are nested deeper than this are written as their text. With
/// six dimensions on each level and the deepest `jsonb`, an event stays within the 128 levels that
/// parsers accept.
const MAX_DEPTH: usize = 8;
/// Ends the search for a domain's base type if the catalog is damaged.
const MAX_DOMAINS: usize = 1_000;

/// Reads the types `$1` and all types that they are made of. A dropped attribute has type 0. Locks
/// nothing. With plain joins the server would read all types, of which each table has two.
const TYPES: &str = "WITH RECURSIVE used(oid) AS (
        SELECT unnest($1)
        UNION
        SELECT part.oid
        FROM used, LATERAL (SELECT * FROM pg_type WHERE oid = used.oid LIMIT 1) AS t, LATERAL (
            VALUES (t.typbasetype), (t.typelem)
            UNION ALL SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid)
            UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = t.typrelid AND attnum > 0
        ) AS part(oid))
    SELECT t.oid,
        CASE WHEN t.typtype <> 'b' THEN t.typtype::text
            WHEN t.typinput = 'array_in'::regproc THEN 'array'
            ELSE coalesce((SELECT e.extname || '.' || t.typname
                FROM pg_depend AS d JOIN pg_extension AS e ON e.oid = d.refobjid
                WHERE d.classid = 'pg_type'::regclass AND d.objid = t.oid AND d.deptype = 'e'
                LIMIT 1), '') END,
        coalesce((SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid)),
            nullif(t.typbasetype, 0), t.typelem),
        t.typtypmod,
        coalesce((SELECT typdelim FROM pg_type WHERE oid = t.typelem), ','),
        ARRAY(SELECT attname::text FROM pg_attribute
            WHERE attrelid = t.typrelid AND attnum > 0 ORDER BY attnum)
            || ARRAY(SELECT enumlabel::text FROM pg_enum WHERE enumtypid = t.oid
                ORDER BY enumsortorder),
        ARRAY(SELECT atttypid FROM pg_attribute
            WHERE attrelid = t.typrelid AND attnum > 0 ORDER BY attnum),
        CASE WHEN t.oid = 'money'::regtype THEN scale(1::money::numeric) ELSE 0 END
    FROM pg_type AS t WHERE t.oid = ANY (ARRAY(SELECT oid FROM used))";

/// One row of [`TYPES`].
struct TypeEntry {
    /// `array`, `extension.type`, or the letter of `typtype`.
    class: String,
    /// The `oid` of a domain's base type, an array's element, or a range's subtype.
    inner: u32,
    modifier: i32,
    delimiter: u8,
    /// The names of a composite's attributes, or the labels of an enum.
    names: Vec<String>,
    attribute_types: Vec<u32>,
    /// The number of decimals, if the type is `money`.
    decimals: u8,
}

struct Resolver<'a> {
    entries: &'a HashMap<u32, TypeEntry>,
    config: &'a ChangesConfig,
    /// A cache of composites, by `oid` and depth. Without it, nested composites would take
    /// exponential time.
    composites: HashMap<(u32, usize), Kind>,
}

/// Looks up types by `oid` and modifier. A type that is gone or unknown is written as its text.
pub(crate) async fn load_types(
    connections: &Connections,
    types: &[(u32, i32)],
    config: &ChangesConfig,
) -> Result<Vec<ColumnType>> {
    let oids: Vec<u32> = types.iter().map(|(oid, _)| *oid).collect();
    let rows = connections.query("look up types", TYPES, &[(&oids, Type::OID_ARRAY)]).await?;
    let entries = rows.iter().map(read_entry).collect::<Result<_>>()?;
    let mut resolver = Resolver { entries: &entries, config, composites: HashMap::new() };
    Ok(types.iter().map(|&(oid, modifier)| resolver.resolve(oid, modifier, 0)).collect())
}

fn read_entry(row: &Row) -> Result<(u32, TypeEntry)> {
    let entry = TypeEntry {
        class: row.cell(1)?,
        inner: row.cell(2)?,
        modifier: row.cell(3)?,
        delimiter: row.cell::<i8>(4)?.cast_unsigned(),
        names: row.cell(5)?,
        attribute_types: row.cell(6)?,
        decimals: row.cell::<i32>(7)?.try_into().unwrap_or_default(),
    };
    Ok((row.cell(0)?, entry))
}

impl Resolver<'_> {
    fn resolve(&mut self, mut oid: u32, mut modifier: i32, depth: usize) -> ColumnType {
        for _ in 0..MAX_DOMAINS {
            let Some(entry) = self.entries.get(&oid) else { break };
            if entry.class != "d" {
                let kind = self.find_kind(oid, entry, modifier, depth);
                return ColumnType::new(kind, modifier, self.config.to_modes());
            }
            (oid, modifier) = (entry.inner, entry.modifier);
        }
        ColumnType::text()
    }

    fn find_kind(&mut self, oid: u32, entry: &TypeEntry, modifier: i32, depth: usize) -> Kind {
        let mut inner = || Arc::new(self.resolve(entry.inner, modifier, depth + 1));
        match entry.class.as_str() {
            "array" | "r" | "m" | "c" if depth == MAX_DEPTH => Kind::Text,
            "array" => Kind::Array { element: inner(), delimiter: entry.delimiter },
            "r" => Kind::Range(inner()),
            "m" => Kind::Multirange(inner()),
            "c" => self.resolve_composite(oid, entry, depth),
            "hstore.hstore" => Kind::Hstore,
            "e" => Kind::Enum(entry.names.join(",").into()),
            "ltree.ltree" => Kind::NamedText("data.Ltree"),
            "postgis.geometry" => Kind::Geometry("Geometry"),
            "postgis.geography" => Kind::Geometry("Geography"),
            "vector.vector" => Kind::Vector { is_half: false },
            "vector.halfvec" => Kind::Vector { is_half: true },
            _ if oid == Type::MONEY.oid() => Kind::Money { decimals: entry.decimals },
            _ => Type::from_oid(oid).map_or(Kind::Text, |known| self.find_built_in(&known)),
        }
    }

    fn resolve_composite(&mut self, oid: u32, entry: &TypeEntry, depth: usize) -> Kind {
        if let Some(known) = self.composites.get(&(oid, depth)) {
            return known.clone();
        }
        // A composite's text has no names, only fields. If an attribute follows a dropped
        // attribute, an older value can have the same number of fields with another meaning. Such a
        // type is written as text.
        let types = &entry.attribute_types;
        let live = types.iter().take_while(|oid| **oid != 0).count();
        if types.iter().skip(live).any(|oid| *oid != 0) {
            return Kind::Text;
        }
        let attributes = entry.names.iter().zip(types).take(live);
        let resolve =
            |(name, oid): (&String, &u32)| (name.clone(), self.resolve(*oid, -1, depth + 1));
        let kind = Kind::Composite(attributes.map(resolve).collect());
        self.composites.insert((oid, depth), kind.clone());
        kind
    }

    fn find_built_in(&self, known: &Type) -> Kind {
        match *known {
            Type::BOOL => Kind::Boolean,
            Type::INT2 => Kind::Smallint,
            Type::INT4 => Kind::Integer,
            Type::INT8 => Kind::Bigint(self.config.bigint),
            Type::OID => Kind::Oid,
            Type::FLOAT4 => Kind::Real,
            Type::FLOAT8 => Kind::Double,
            Type::NUMERIC => Kind::Numeric,
            Type::BYTEA => Kind::Bytea,
            Type::BIT => Kind::Bit,
            Type::VARBIT => Kind::Varbit,
            Type::UUID => Kind::Uuid,
            Type::POINT => Kind::Point,
            Type::XML => Kind::NamedText("data.Xml"),
            Type::TS_VECTOR => Kind::NamedText("data.Tsvector"),
            Type::JSON => Kind::NamedText("data.Json"),
            Type::JSONB => Kind::Jsonb,
            Type::DATE => Kind::Date,
            Type::TIME => Kind::Time,
            Type::TIMETZ => Kind::TimeTz,
            Type::TIMESTAMP => Kind::Timestamp,
            Type::TIMESTAMPTZ => Kind::TimestampTz,
            Type::INTERVAL => Kind::Interval,
            _ => Kind::Text,
        }
    }
}
