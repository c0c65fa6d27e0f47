//! Parses PostgreSQL's dates, times and intervals, and writes them in ISO 8601.
//!
//! Invariant: nothing is rounded, and only digits and punctuation are copied into the JSON.

use std::io::Write;

/// The day number of 1 January 1970, if 1 March of the year 0 is day 1.
const DAYS_UNTIL_1970: i64 = 719_469;

/// A date or a timestamp, split after its year.
pub(super) struct DateParts<'a> {
    /// The year as ISO 8601 counts it: 1 BC is 0.
    pub(super) year: i64,
    /// The text `-MM-DD`.
    pub(super) month_and_day: &'a [u8; 6],
    /// The time of day; empty for a date.
    pub(super) time: &'a [u8],
}

/// An interval, in the three fields that PostgreSQL stores.
#[derive(Default)]
pub(super) struct Interval {
    pub(super) months: i64,
    pub(super) days: i64,
    pub(super) micros: i64,
}

fn parse_integer(text: &[u8]) -> Option<i64> {
    str::from_utf8(text).ok()?.parse().ok()
}

fn is_plain(text: &[u8]) -> bool {
    text.iter().all(|byte| matches!(byte, b'0'..=b':' | b'.' | b'-' | b'+'))
}

impl<'a> DateParts<'a> {
    /// Splits a text whose time ends in `zone`.
    pub(super) fn split(text: &'a [u8], zone: &[u8]) -> Option<Self> {
        let before_christ = text.strip_suffix(b" BC");
        let text = before_christ.unwrap_or(text).strip_suffix(zone)?;
        let digits = text.iter().take(8).take_while(|byte| byte.is_ascii_digit()).count();
        let (year, rest) = text.split_at(digits);
        let year = year.iter().fold(0, |sum, digit| sum * 10 + i64::from(digit - b'0'));
        let year = if before_christ.is_some() { 1 - year } else { year };
        let (month_and_day, time) = rest.split_first_chunk()?;
        let time = time.strip_prefix(b" ").unwrap_or(time);
        let is_valid = digits >= 4 && is_plain(month_and_day) && is_plain(time);
        is_valid.then_some(Self { year, month_and_day, time })
    }

    /// Returns the days since 1970.
    pub(super) fn count_days(&self) -> Option<i64> {
        let [_, month @ .., _, tens, ones] = *self.month_and_day;
        let month = parse_integer(&month)?;
        let day = parse_integer(&[tens, ones])?;
        // In a year that begins in March, the leap day comes last.
        let year = self.year - i64::from(month < 3);
        let month = (month + 9) % 12;
        let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
        Some(year * 365 + leap_days + (153 * month + 2) / 5 + day - DAYS_UNTIL_1970)
    }

    /// Appends the month and day, then `T` and the time if there is one, and then `zone`.
    pub(super) fn write_after_year(&self, zone: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(self.month_and_day);
        if !self.time.is_empty() {
            out.push(b'T');
            out.extend_from_slice(self.time);
        }
        out.extend_from_slice(zone);
    }

    /// Appends a JSON string. Years beyond 0 to 9999 get a sign and six digits, as in JavaScript.
    pub(super) fn write(&self, zone: &[u8], out: &mut Vec<u8>) -> Option<()> {
        out.push(b'"');
        if (0..=9999).contains(&self.year) {
            out.extend([1000, 100, 10, 1].map(|unit| b'0' + (self.year / unit % 10) as u8));
        } else {
            write!(out, "{:+07}", self.year).ok()?;
        }
        self.write_after_year(zone, out);
        out.push(b'"');
        Some(())
    }
}

/// Appends a `timetz`, and adds minutes to an offset that lacks them: `+02` becomes `+02:00`.
pub(super) fn write_time_with_zone(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    is_plain(text).then(|| {
        out.push(b'"');
        out.extend_from_slice(text);
        if let [.., b'+' | b'-', _, _] = text {
            out.extend_from_slice(b":00");
        }
        out.push(b'"');
    })
}

/// Returns the microseconds of `[+-]H[:MM[:SS[.ffffff]]]`.
pub(super) fn parse_clock(text: &[u8]) -> Option<i64> {
    let (sign, text) = match text {
        [b'-', rest @ ..] => (-1, rest),
        [b'+', rest @ ..] | rest => (1, rest),
    };
    let mut halves = text.splitn(2, |byte| *byte == b'.');
    let mut micros = 0_i128;
    let fields = halves.next()?.splitn(3, |byte| *byte == b':');
    for (field, unit) in fields.zip([3_600_000_000, 60_000_000, 1_000_000]) {
        micros += i128::from(parse_integer(field)?) * unit;
    }
    if let Some(fraction) = halves.next() {
        let missing = 6_u32.checked_sub(fraction.len().try_into().ok()?)?;
        micros += i128::from(parse_integer(fraction)?) * 10_i128.pow(missing);
    }
    (sign * micros).try_into().ok()
}

/// Appends seconds with as many decimals as they need.
pub(super) fn write_seconds(micros: i64, out: &mut Vec<u8>) -> Option<()> {
    let sign = if micros < 0 { "-" } else { "" };
    let micros = micros.unsigned_abs();
    write!(out, "{sign}{}.{:06}", micros / 1_000_000, micros % 1_000_000).ok()?;
    while out.pop_if(|last| *last == b'0').is_some() {}
    out.pop_if(|last| *last == b'.');
    Some(())
}

impl Interval {
    /// Parses a text such as `1 year 2 mons -3 days +04:05:06`.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let mut interval = Self::default();
        let mut words = text.splitn(7, |byte| *byte == b' ');
        while let Some(word) = words.next() {
            let count = || i32::try_from(parse_integer(word)?).ok().map(i64::from);
            match words.next() {
                Some(b"year" | b"years") => interval.months += 12 * count()?,
                Some(b"mon" | b"mons") => interval.months += count()?,
                Some(b"day" | b"days") => interval.days = count()?,
                None if word.contains(&b':') => interval.micros = parse_clock(word)?,
                _ => return None,
            }
        }
        Some(interval)
    }

    /// Appends a JSON string. Each field has its own sign, as in PostgreSQL's style `iso_8601`.
    pub(super) fn write(&self, out: &mut Vec<u8>) -> Option<()> {
        let write_fields = |fields: &[(i64, char)], out: &mut Vec<u8>| {
            let mut present = fields.iter().filter(|(count, _)| *count != 0);
            present.try_for_each(|(count, unit)| write!(out, "{count}{unit}")).ok()
        };
        let Self { months, days, micros } = *self;
        let is_zero = months == 0 && days == 0 && micros == 0;
        out.extend_from_slice(b"\"P");
        write_fields(&[(months / 12, 'Y'), (months % 12, 'M'), (days, 'D')], out)?;
        if micros != 0 || is_zero {
            out.push(b'T');
        }
        write_fields(&[(micros / 3_600_000_000, 'H'), (micros / 60_000_000 % 60, 'M')], out)?;
        if micros % 60_000_000 != 0 || is_zero {
            write_seconds(micros % 60_000_000, out)?;
            out.push(b'S');
        }
        out.push(b'"');
        Some(())
    }
}
