//! A point in time, in milliseconds, and the text for a length of time.
//!
//! Invariant: the current time comes only from a database or a `Clock`.

use std::time::{Duration, SystemTime};

/// Milliseconds since 1970-01-01T00:00:00Z, never negative.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Timestamp(u64);

/// The largest value that fits a ULID's 48 bits (the year 10889).
const MAX_MS: u64 = (1 << 48) - 1;
/// The number of 1 January 1970, if 1 March of the year 0 is day 1.
const DAY_OF_1970: u64 = 719_469;

impl Timestamp {
    /// Creates a timestamp from milliseconds. Values above 48 bits are clamped.
    pub const fn from_millis(ms: u64) -> Self {
        Self(if ms > MAX_MS { MAX_MS } else { ms })
    }

    /// Returns the milliseconds since 1970-01-01T00:00:00Z.
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// Reads exactly the form that `Display` writes, which every sink uses.
    pub fn parse(text: &str) -> Option<Self> {
        let numbers = text.strip_suffix('Z')?.splitn(7, ['-', 'T', ':', '.']);
        let numbers: Option<Vec<u16>> = numbers.map(|digits| digits.parse().ok()).collect();
        let [year, month, day, hour, minute, second, ms] =
            <[u16; 7]>::try_from(numbers?).ok()?.map(u64::from);
        // If a year begins in March, the leap day is its last, and five months have 153 days.
        let months = (year * 12 + month).checked_sub(3)?;
        let years = months / 12;
        let days =
            years * 365 + years / 4 - years / 100 + years / 400 + (months % 12 * 153 + 2) / 5;
        let days = (days + day).checked_sub(DAY_OF_1970)?;
        let time =
            Self::from_millis((((days * 24 + hour) * 60 + minute) * 60 + second) * 1_000 + ms);
        (time.to_string() == text).then_some(time)
    }

    /// Returns this time plus `duration`, clamped to the largest value.
    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        let ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Self::from_millis(self.0.saturating_add(ms))
    }

    /// Returns the time since `earlier`, or zero if this time is not later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

impl From<Timestamp> for SystemTime {
    fn from(time: Timestamp) -> Self {
        Self::UNIX_EPOCH + Duration::from_millis(time.0)
    }
}

impl std::fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}ms", self.0)
    }
}

/// Shows RFC 3339 in UTC, such as `2027-01-31T09:00:00.000Z`, as the stores' SQL takes it.
impl std::fmt::Display for Timestamp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (year, month, day) = to_date(self.0 / 86_400_000);
        let [hour, minute, second, ms] =
            [self.0 / 3_600_000 % 24, self.0 / 60_000 % 60, self.0 / 1_000 % 60, self.0 % 1_000];
        write!(f, "{year}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z")
    }
}

/// Converts days since 1970 to year, month and day. The crate `jiff` cannot do this job, because
/// its timestamps end before the end of the year 9999.
fn to_date(days: u64) -> (u64, u64, u64) {
    const DAYS_IN_400_YEARS: u64 = 146_097;
    let mut year = 1970 + days / DAYS_IN_400_YEARS * 400;
    let mut rest = days % DAYS_IN_400_YEARS;
    loop {
        let february =
            28 + u64::from(year.is_multiple_of(if year.is_multiple_of(100) { 400 } else { 4 }));
        for (month, length) in (1..).zip([31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]) {
            if rest < length {
                return (year, month, rest + 1);
            }
            rest -= length;
        }
        year += 1;
    }
}

/// Formats a duration roughly: `0s`, `340ms`, `12s`, `5m 3s`, `2h 10m`, `3d 4h`.
pub fn format_duration(duration: Duration) -> String {
    let ms = duration.as_millis();
    let seconds = duration.as_secs();
    match seconds {
        0 if ms > 0 => format!("{ms}ms"),
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m {}s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{}h {}m", seconds / 3_600, seconds % 3_600 / 60),
        _ => format!("{}d {}h", seconds / 86_400, seconds % 86_400 / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_written_form_reads_back() {
        for ms in (0..=crate::limits::MAX_NOT_BEFORE_MS).step_by(99_999_999_977) {
            assert_eq!(Timestamp::parse(&Timestamp(ms).to_string()), Some(Timestamp(ms)));
        }
        for (date, is_valid) in
            [("2028-02-29", true), ("2027-02-29", false), ("1969-12-31", false), ("0-0-0", false)]
        {
            assert_eq!(Timestamp::parse(&format!("{date}T00:00:00.000Z")).is_some(), is_valid);
        }
    }

    #[test]
    fn a_time_is_shown_in_utc_with_the_leap_years() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_001, "2000-02-29T00:00:00.001Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (253_402_300_799_999, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(Timestamp::from_millis(ms).to_string(), text);
        }
    }
}
