//! Parses times, addresses and log levels as people type them in the file, in flags and in the
//! console.
//!
//! Invariant: no result depends on this host's time zone or on DNS.

use std::net::SocketAddr;

use postrider_core::{Clock, Error, Position, Result, StartFrom, Timestamp};
use postrider_relay::SystemClock;
use postrider_settings::find_choice;
use postrider_settings::units::{DAY, parse_duration, to_millis};

/// Reads `oldest`, `now`, `today`, `yesterday`, an age, a time or a position.
///
/// Days, and times without an offset, are in UTC.
///
/// # Errors
/// `Permanent`. The message says what is wrong with the text, and what to write.
pub fn parse_start(text: &str) -> Result<StartFrom> {
    parse_start_at(text.trim(), SystemClock.now().as_millis())
}

fn parse_start_at(text: &str, now_ms: u64) -> Result<StartFrom> {
    // Try a position first, because a ULID of digits that ends in D would also parse as an age.
    if let Ok(position) = Position::parse(text) {
        return Ok(StartFrom::After(position));
    }
    let at = |ms| Ok(StartFrom::Time(Timestamp::from_millis(ms)));
    let midnight = now_ms - now_ms % DAY;
    match text.to_ascii_lowercase().as_str() {
        "oldest" => return Ok(StartFrom::Oldest),
        "now" => return Ok(StartFrom::Now),
        "today" => return at(midnight),
        "yesterday" => return at(midnight.saturating_sub(DAY)),
        _ => {}
    }
    if let Some(time) = parse_time(text) {
        let ms = u64::try_from(time.as_millisecond());
        return at(ms.map_err(|_| Error::permanent(format!("{text:?} is before 1970")))?);
    }
    let age = text.strip_suffix("ago").or(text.strip_prefix("now-")).or(text.strip_prefix('-'));
    let numbers: Vec<_> = text.splitn(3, ['-', '/', '.']).collect();
    let cause = match (parse_duration(age.unwrap_or(text)), numbers.as_slice()) {
        (Ok(age), _) => return at(now_ms.saturating_sub(to_millis(age))),
        (_, [first, _, _]) if first.len() < 4 => ": the order of day and month is unclear",
        (_, [_, _, last]) if last.ends_with(['T', ']']) => ": its zone needs an offset like +01:00",
        (Err(error), [_] | [_, _])
            if text.starts_with(|c: char| c.is_ascii_digit())
                && text.ends_with(char::is_alphabetic) =>
        {
            let notice =
                error.to_notice().prefixed(&format!("{text:?} is not a time or a position, and "));
            return Err(notice.to_error(error.kind()));
        }
        _ => "",
    };
    Err(Error::permanent(format!("{text:?} is not a time{cause}")).with_remedy(
        "use \"2026-11-27 22:00\" (in UTC, or with an offset), an age such as \"2h\", \"oldest\", \
         \"now\", or a position",
    ))
}

fn parse_time(text: &str) -> Option<jiff::Timestamp> {
    let upper = text.to_ascii_uppercase();
    let bare = upper.strip_suffix("UTC").or(upper.strip_suffix("GMT")).unwrap_or(&upper);
    let mut words = bare.split_whitespace();
    let date = words.next()?.replace('/', "-");
    let time: String = words.collect();
    let padding = if time.find(':') == Some(1) { "0" } else { "" };
    let joined = if time.is_empty() { date } else { format!("{date}T{padding}{time}") };
    let completed =
        ["", "Z", "T00:00Z"].iter().find_map(|end| format!("{joined}{end}").parse().ok());
    text.parse().ok().or(completed)
}

/// Reads a listener's address: an IP address or `localhost`, and a port.
///
/// # Errors
/// `Permanent`. The message says what is wrong with the text, and what to write.
pub fn parse_listen(text: &str) -> Result<SocketAddr> {
    let (host, port) = text.trim().rsplit_once(':').unwrap_or(("", text));
    let host = if host.eq_ignore_ascii_case("localhost") { "127.0.0.1" } else { host };
    format!("{host}:{port}").parse().map_err(|_| match port.parse::<u16>() {
        Ok(port) => Error::permanent(format!(
            "{text:?} is not an address, because it does not start with an IP address"
        ))
        .with_remedy(format!(
            "use \"localhost:{port}\" for this host only, or \"0.0.0.0:{port}\" for all"
        )),
        Err(_) => Error::permanent(format!("{text:?} is not an address"))
            .with_remedy("use one such as \"127.0.0.1:9180\""),
    })
}

/// Replaces the names that other loggers have for a level, such as `warning`.
pub fn normalize_level(text: &str) -> String {
    let parts = text.split(',').map(str::trim).map(|part| {
        let (target, level) = part.split_at(part.rfind('=').map_or(0, |at| at + 1));
        let level = match find_choice(level, ["warning", "information", "critical", "fatal"]) {
            Some("warning") => "warn",
            Some("information") => "info",
            Some(_) => "error",
            None => level,
        };
        [target, level].concat()
    });
    parts.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use postrider_settings::units::HOUR;

    use super::*;

    /// 2023-01-02T00:00:00Z.
    const MIDNIGHT: u64 = 1_672_617_600_000;

    #[test]
    fn a_start_is_a_word_an_age_a_time_or_a_position() {
        for (hours, texts) in [
            (0, &["2023-01-02", "2023/01/02", "2023-01-02 UTC", "Yesterday"][..]),
            (9, &["2023-01-02T09:00:00Z", "2023-01-02 9:00", "2023-01-02T09:00"]),
            (9, &["2023-01-02 09:00:00 UTC", "2023-01-02 10:00:00 +0100", "2023-01-02 04:00-05"]),
            (24, &["today", "6h", "6 hours ago", "-6h", "now-6h"]),
        ] {
            let time = StartFrom::Time(Timestamp::from_millis(MIDNIGHT + hours * HOUR));
            for text in texts {
                assert_eq!(
                    parse_start_at(text, MIDNIGHT + 30 * HOUR).as_ref().ok(),
                    Some(&time),
                    "{text}"
                );
            }
        }
        assert_eq!(parse_start(" Oldest").ok(), Some(StartFrom::Oldest));
        assert!(matches!(parse_start("0000000000000000000000001D"), Ok(StartFrom::After(_))));
    }

    #[test]
    fn an_ambiguous_time_is_refused_with_its_cause() {
        for (text, cause) in [
            ("01/02/2023", "day and month"),
            ("2023-01-02 10:00 CST", "needs an offset"),
            ("2023-01-02T10:00[Europe/Oslo]", "needs an offset"),
            ("2023-01-02 10:00 PM", "is not a time"),
            ("1672617600", "is not a time"),
            ("1 month ago", "no fixed length"),
            ("1960-01-01T00:00:00Z", "before 1970"),
        ] {
            assert!(parse_start(text).expect_err(text).to_string().contains(cause), "{text}");
        }
    }

    #[test]
    fn a_listener_is_never_opened_to_other_hosts_by_a_guess() {
        assert_eq!(parse_listen("LocalHost:9180").ok(), Some(([127, 0, 0, 1], 9180).into()));
        assert!(parse_listen("[::1]:1").is_ok_and(|address| address.is_ipv6()));
        for text in ["9180", ":9180", "relay:9180"] {
            assert!(parse_listen(text).expect_err(text).to_string().contains("0.0.0.0:9180"));
        }
    }

    #[test]
    fn a_level_may_have_its_name_from_another_logger() {
        assert_eq!(normalize_level("WARNING, warning=Information"), "warn,warning=info");
    }
}
