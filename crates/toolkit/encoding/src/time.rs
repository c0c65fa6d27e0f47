//! Times as text: RFC 3339 with milliseconds.
//!
//! Invariant: a formatted time parses to the same `Timestamp`, up to the end of the year 9999.

use jiff::fmt::StdIoWrite;
use jiff::fmt::temporal::DateTimePrinter;
use postrider_core::{Error, Result, Timestamp};

/// Always writes milliseconds, so that formatted times sort in the same order as the times.
const PRINTER: DateTimePrinter = DateTimePrinter::new().precision(Some(3));

/// Formats a time as `2023-01-02T15:04:05.000Z`. A time after the year 9999 is clamped.
pub fn format_rfc3339(time: Timestamp) -> String {
    write_rfc3339(time, &mut [0; 24]).to_owned()
}

/// Like [`format_rfc3339`], but writes into `buffer` instead of allocating.
pub fn write_rfc3339(time: Timestamp, buffer: &mut [u8; 24]) -> &str {
    let ms = i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
    let time = jiff::Timestamp::from_millisecond(ms).unwrap_or(jiff::Timestamp::MAX);
    let written = PRINTER.print_timestamp(&time, StdIoWrite(buffer.as_mut_slice()));
    written.expect("a time from 1970 to 9999 has 24 characters");
    std::str::from_utf8(buffer.as_slice()).expect("a time is ASCII")
}

/// Reads a time with any offset; fractions below a millisecond are cut off.
///
/// # Errors
/// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) if the text is not an RFC 3339
/// time or is before 1970.
pub fn parse_rfc3339(text: &str) -> Result<Timestamp> {
    let bad = || {
        Error::permanent("time is not valid")
            .with_remedy("use the format 2023-01-02T15:04:05Z and a year from 1970 on")
    };
    let time: jiff::Timestamp = text.parse().map_err(|cause| bad().with_source(cause))?;
    let ms = u64::try_from(time.as_millisecond()).map_err(|_| bad())?;
    Ok(Timestamp::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn milliseconds_are_always_written() {
        let text = format_rfc3339(Timestamp::from_millis(1_672_671_845_000));
        assert_eq!(text, "2023-01-02T15:04:05.000Z");
        let text = format_rfc3339(Timestamp::from_millis(1_672_671_845_120));
        assert_eq!(text, "2023-01-02T15:04:05.120Z");
    }

    #[test]
    fn offsets_are_understood_and_times_before_1970_refused() {
        let time = parse_rfc3339("2023-01-02T17:04:05.5+02:00").expect("valid");
        assert_eq!(time, Timestamp::from_millis(1_672_671_845_500));
        assert!(parse_rfc3339("1969-12-31T23:59:59Z").is_err());
        assert!(format_rfc3339(Timestamp::from_millis(u64::MAX)).starts_with("9999-12-"));
    }

    proptest! {
        #[test]
        fn formatted_times_read_back(ms in 0u64..253_402_207_200_000) {
            let time = Timestamp::from_millis(ms);
            prop_assert_eq!(parse_rfc3339(&format_rfc3339(time)).expect("own text"), time);
        }

        #[test]
        fn parsing_never_panics(text in ".{0,40}") {
            let _ = parse_rfc3339(&text);
        }
    }
}
