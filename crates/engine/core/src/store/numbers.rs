//! Converts between Postrider's unsigned numbers and a database's signed ones.

use std::time::Duration;

use crate::Timestamp;

/// Converts an unsigned number to a `bigint`, saturating.
pub fn to_i64(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

/// Converts milliseconds since 1970; earlier times become 1970.
#[inline]
pub fn to_timestamp(milliseconds: i64) -> Timestamp {
    Timestamp::from_millis(u64::try_from(milliseconds).unwrap_or(0))
}

/// Converts milliseconds; a negative number becomes zero.
pub fn to_duration(milliseconds: i64) -> Duration {
    Duration::from_millis(u64::try_from(milliseconds).unwrap_or(0))
}
