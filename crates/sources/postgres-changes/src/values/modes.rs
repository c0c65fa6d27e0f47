//! Debezium's modes, which choose the form of some types.
//!
//! Invariant: each mode has the same default as in Debezium.

use postrider_settings::choices;

/// How a `numeric` and `money` are written; Debezium's `decimal.handling.mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum DecimalHandling {
    /// As the bytes of an integer, with a scale.
    #[default]
    Precise,
    /// As the nearest floating-point number.
    Double,
    /// As a string with all digits.
    Text,
}

choices!(DecimalHandling { Precise = "precise", Double = "double", Text = "string" });

/// How a `date`, a `time` and a `timestamp` are written; Debezium's `time.precision.mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum TimePrecision {
    /// In milliseconds if the column has up to three decimals, otherwise in microseconds.
    #[default]
    Adaptive,
    /// Like `Adaptive`, but a `time` is always in microseconds.
    AdaptiveTimeMicroseconds,
    /// In milliseconds, with Kafka Connect's own schemas.
    Connect,
    /// As a string in ISO 8601.
    IsoString,
    /// In microseconds.
    Microseconds,
    /// In nanoseconds.
    Nanoseconds,
}

choices!(TimePrecision {
    Adaptive = "adaptive",
    AdaptiveTimeMicroseconds = "adaptive_time_microseconds",
    Connect = "connect",
    IsoString = "isostring",
    Microseconds = "microseconds",
    Nanoseconds = "nanoseconds",
});

/// How a `bytea` is written; Debezium's `binary.handling.mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum BinaryHandling {
    /// In base64, with the schema of bytes.
    #[default]
    Bytes,
    /// In base64, with the schema of a string.
    Base64,
    /// In base64 with `-` and `_`.
    Base64UrlSafe,
    /// In hexadecimal.
    Hex,
}

choices!(BinaryHandling {
    Bytes = "bytes",
    Base64 = "base64",
    Base64UrlSafe = "base64-url-safe",
    Hex = "hex",
});

/// How an `interval` is written; Debezium's `interval.handling.mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum IntervalHandling {
    /// In microseconds, with months of average length.
    #[default]
    Numeric,
    /// As a string in ISO 8601.
    Text,
}

choices!(IntervalHandling { Numeric = "numeric", Text = "string" });

/// How an `hstore` is written; Debezium's `hstore.handling.mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum HstoreHandling {
    /// As a string that holds a JSON object.
    #[default]
    Json,
    /// As a JSON object.
    Map,
}

choices!(HstoreHandling { Json = "json", Map = "map" });

/// The modes in force.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Modes {
    pub(crate) decimal: DecimalHandling,
    pub(crate) time: TimePrecision,
    pub(crate) binary: BinaryHandling,
    pub(crate) interval: IntervalHandling,
    pub(crate) hstore: HstoreHandling,
}

impl Modes {
    /// Returns a text that names the modes that are not the default. It is stored with each table,
    /// and a different text counts as a change of the table. So it must be empty for the defaults.
    pub(crate) fn describe(self) -> String {
        let Self { decimal, time, binary, interval, hstore } = self;
        let numbers = [decimal as u8, time as u8, binary as u8, interval as u8, hstore as u8];
        let changed = "dtbih".chars().zip(numbers).filter(|(_, number)| *number != 0);
        Vec::from_iter(changed.map(|(letter, number)| format!(" {letter}{number}"))).concat()
    }
}
