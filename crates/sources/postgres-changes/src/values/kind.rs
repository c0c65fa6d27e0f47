//! Describes a column's type, as far as writing its values needs.
//!
//! Invariant: a domain is its base type here, and types nest only as deep as `catalog.rs` allows.

use std::sync::Arc;

use crate::config::BigintForm;
use crate::values::modes::Modes;

/// How the values of one column are written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ColumnType {
    pub(super) kind: Kind,
    /// The type's modifier, such as a precision; -1 without one.
    pub(super) modifier: i32,
    pub(super) modes: Modes,
    /// Whether Debezium's envelope writes values in the stable form, in which `find_deletes` stores
    /// keys, instead of Debezium's own form. The two differ for a few types, such as floats.
    pub(super) has_stable_text: bool,
}

/// The types that at least one envelope writes differently from plain text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Kind {
    Text,
    /// A text type whose schema has a name in Debezium.
    NamedText(&'static str),
    Uuid,
    /// An enum, with its labels separated by commas.
    Enum(Arc<str>),
    Boolean,
    Smallint,
    Integer,
    Bigint(BigintForm),
    Oid,
    Real,
    Double,
    Numeric,
    /// `money`, with the currency's number of decimals, which `lc_monetary` decides.
    Money {
        decimals: u8,
    },
    Bytea,
    Bit,
    Varbit,
    Jsonb,
    Date,
    Time,
    TimeTz,
    Timestamp,
    TimestampTz,
    Interval,
    Hstore,
    Point,
    /// A type of PostGIS, with its name in Debezium.
    Geometry(&'static str),
    Vector {
        is_half: bool,
    },
    Array {
        element: Arc<ColumnType>,
        delimiter: u8,
    },
    Range(Arc<ColumnType>),
    Multirange(Arc<ColumnType>),
    Composite(Arc<[(String, ColumnType)]>),
}

impl ColumnType {
    /// Returns the type of a value that is written as its text.
    pub(super) fn text() -> Self {
        Self::new(Kind::Text, -1, Modes::default())
    }

    pub(super) fn new(kind: Kind, modifier: i32, modes: Modes) -> Self {
        Self { kind, modifier, modes, has_stable_text: false }
    }

    /// Returns whether Debezium's own text of a value can differ from the stable form, in which
    /// `find_deletes` stores keys.
    pub(crate) fn has_two_texts(&self) -> bool {
        match &self.kind {
            Kind::Real | Kind::Double | Kind::Vector { .. } => true,
            Kind::TimestampTz => (0..6).contains(&self.modifier),
            Kind::Varbit => self.modifier == 1,
            Kind::Array { element, .. } => element.has_two_texts(),
            _ => false,
        }
    }

    /// Makes Debezium's envelope write this type's values in the stable form, in which
    /// `find_deletes` stores keys. A `timestamptz`, for example, then always has six decimals.
    pub(crate) fn keep_stable_text(&mut self) {
        self.has_stable_text = true;
        if let Kind::Array { element, .. } = &mut self.kind {
            Arc::make_mut(element).keep_stable_text();
        }
    }

    /// Returns whether values are written with the names of a composite's attributes.
    pub(crate) fn has_attributes(&self) -> bool {
        match &self.kind {
            Kind::Composite(_) => true,
            Kind::Array { element: inner, .. } | Kind::Range(inner) | Kind::Multirange(inner) => {
                inner.has_attributes()
            }
            _ => false,
        }
    }
}
