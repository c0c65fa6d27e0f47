//! What one role asked of the server, counted from the server's log.
//!
//! Sampling `pg_stat_activity` would miss the short connections.

use std::collections::HashSet;
use std::ops::Range;

use crate::fixtures::as_f64;

#[derive(Debug, Default, PartialEq)]
pub(super) struct Usage {
    pub peak_connections: f64,
    pub mean_connections: f64,
    pub logins_per_second: f64,
    pub statements_per_second: f64,
}

impl Usage {
    /// Counts within `window`, in the server's seconds. The log must begin before any login.
    pub(super) fn count(log: &str, role: &str, window: &Range<f64>) -> Self {
        let share = 1.0 / (window.end - window.start);
        let lines = log.lines().filter_map(|line| parse_line(line, role));
        let lines = lines.filter(|(_, at, _)| *at < window.end).chain([("", window.end, "")]);
        let mut usage = Self::default();
        let mut open = HashSet::new();
        let mut since = window.start;
        for (process, at, text) in lines {
            let begins = |words: &[&str]| words.iter().any(|word| text.starts_with(word));
            let is_login = begins(&["LOG:  connection authorized"]);
            if at >= window.start {
                let connections = as_f64(open.len() as u64);
                usage.peak_connections = usage.peak_connections.max(connections);
                usage.mean_connections += connections * (at - since) * share;
                since = at;
                usage.logins_per_second += f64::from(is_login) * share;
                let is_statement = begins(&["LOG:  statement", "LOG:  execute"]);
                usage.statements_per_second += f64::from(is_statement) * share;
            }
            if is_login {
                open.insert(process);
            } else if begins(&["LOG:  disconnection", "FATAL:"]) {
                open.remove(process);
            }
        }
        usage
    }
}

/// Returns the process, the time and the text of a line of this role.
fn parse_line<'a>(line: &'a str, role: &str) -> Option<(&'a str, f64, &'a str)> {
    let mut parts = line.strip_prefix(role)?.strip_prefix(' ')?.splitn(3, ' ');
    Some((parts.next()?, parts.next()?.parse().ok()?, parts.next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_and_short_connections_count_but_other_roles_and_times_do_not() {
        let log = "r 1 1.0 LOG:  connection authorized: user=r\n\
                   r 1 2.0 LOG:  statement: SELECT 1\n\
                   r 2 11.0 LOG:  connection authorized: user=r\n\
                   r2 3 11.0 LOG:  connection authorized: user=r2\n\
                   r 2 11.5 LOG:  execute s1: SELECT\n\
                   \t$1\n\
                   r 2 11.5 DETAIL:  parameters: $1 = '2'\n\
                   r 2 12.0 LOG:  disconnection: session time: 0:00:01\n\
                   r 1 13.0 LOG:  statement: SELECT 1\n\
                   r 1 15.0 LOG:  statement: SELECT 1\n";
        let expected = Usage {
            peak_connections: 2.0,
            mean_connections: 1.25,
            logins_per_second: 0.25,
            statements_per_second: 0.5,
        };
        assert_eq!(Usage::count(log, "r", &(10.0..14.0)), expected);
    }
}
