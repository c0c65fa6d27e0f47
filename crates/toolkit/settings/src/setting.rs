//! The Rust types that a setting can have.
//!
//! Invariant: a conversion from `Value` never fails, because the value was checked when it was
//! parsed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use postrider_core::{ErrorKind, OnFailure, Result, Secret, Unroutable};

use crate::units::to_millis;
use crate::{Key, Shape, Value};

/// The type of one field of a [`Settings`](trait@crate::Settings) struct.
pub trait Setting: Sized {
    /// How a value of this type is written.
    const SHAPE: Shape;
    /// The default for a field that declares no default of its own.
    const DEFAULT: Option<&'static str> = None;

    /// Converts a value that has [`SHAPE`](Self::SHAPE). A value of any other shape becomes the
    /// type's empty value.
    fn from_value(value: Value) -> Self;

    /// Returns the number that is compared with the setting's allowed range: a count, milliseconds
    /// or bytes. Returns `None` for a value that is not a number.
    fn to_number(&self) -> Option<u64> {
        None
    }

    /// Checks a value that was set in Rust against the setting's allowed range.
    ///
    /// # Errors
    /// `Permanent` if the value is out of range. The message starts with the setting's name.
    fn check(&self, key: &Key) -> Result<()> {
        self.to_number().map_or(Ok(()), |number| check_range(key, number))
    }
}

fn check_range(key: &Key, number: u64) -> Result<()> {
    if key.range.contains(&number) {
        return Ok(());
    }
    let text = key.describe_out_of_range(&key.format_number(number));
    Err(text.prefixed(&format!("{}: ", key.name)).to_error(ErrorKind::Permanent).with_key(key.name))
}

/// Implements [`Setting`] for an enum: `choices!(Speed { Slow = "slow", Fast = "fast" })`.
///
/// The first word is the default. A variant without a word does not compile.
#[macro_export]
macro_rules! choices {
    ($name:ident { $first:ident = $default:literal $(, $other:ident = $word:literal)* $(,)? }) => {
        impl $crate::Setting for $name {
            const SHAPE: $crate::Shape = $crate::Shape::Choice(&[$default $(, $word)*]);
            const DEFAULT: Option<&'static str> = Some($default);

            fn from_value(value: $crate::Value) -> Self {
                let (Self::$first $(| Self::$other)*) = Self::$first;
                match <String as $crate::Setting>::from_value(value).as_str() {
                    $($word => Self::$other,)*
                    _ => Self::$first,
                }
            }
        }
    };
}

choices!(OnFailure { Park = "park", Skip = "skip", Halt = "halt" });
choices!(Unroutable { Retry = "retry", Park = "park" });

/// Implements `Setting` for each row of the form `Type: Shape { pattern => conversion }`.
macro_rules! conversions {
    ($($type:ty: $shape:ident { $($value:pat => $result:expr),+ })*) => {$(
        impl Setting for $type {
            const SHAPE: Shape = Shape::$shape;

            fn from_value(value: Value) -> Self {
                match value { $($value => $result),+ }
            }
        }
    )*};
}

conversions! {
    String: Text {
        Value::Text(text) => text,
        Value::Secret(secret) => secret.expose().to_owned(),
        _ => Self::new()
    }
    Secret: Secret {
        Value::Secret(secret) => secret,
        value => Self::new(String::from_value(value))
    }
    PathBuf: Path { Value::Path(path) => path, value => String::from_value(value).into() }
    f64: Fraction { Value::Fraction(number) => number, _ => 0.0 }
    Vec<String>: Text {
        Value::Texts(texts) => texts,
        value => split_at_commas(&String::from_value(value))
    }
    Vec<Secret>: Secrets { Value::List(secrets) => secrets, _ => Self::new() }
    BTreeMap<String, Secret>: SecretTable {
        Value::Table(rows) => rows.into_iter().collect(),
        _ => Self::new()
    }
}

pub(crate) fn split_at_commas(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl Setting for $type {
            const SHAPE: Shape = Shape::Integer;

            fn from_value(value: Value) -> Self {
                let Value::Number(number) = value else { return 0 };
                number.try_into().unwrap_or(Self::MAX)
            }

            fn to_number(&self) -> Option<u64> {
                Some(*self as u64)
            }
        }
    )*};
}

integers!(u32, u64, usize);

impl Setting for Duration {
    const SHAPE: Shape = Shape::Duration;

    fn from_value(value: Value) -> Self {
        Self::from_millis(u64::from_value(value))
    }

    fn to_number(&self) -> Option<u64> {
        Some(to_millis(*self))
    }
}

impl Setting for bool {
    const SHAPE: Shape = Shape::Switch;
    const DEFAULT: Option<&'static str> = Some("false");

    fn from_value(value: Value) -> Self {
        matches!(value, Value::Switch(true))
    }
}

impl<T: Setting> Setting for Option<T> {
    const SHAPE: Shape = T::SHAPE;

    fn from_value(value: Value) -> Self {
        (!matches!(value, Value::Absent)).then(|| T::from_value(value))
    }

    fn to_number(&self) -> Option<u64> {
        self.as_ref()?.to_number()
    }
}
