//! What each metric means, for `# HELP` lines and their equivalents in the other formats.

/// A copy of the table of metrics in the reference pages, because a packaged crate has no `docs`
/// folder.
const TABLE: &str = include_str!("help.txt");

/// Returns a metric's help text on one line, or `None` for a metric that is not Postrider's.
pub(crate) fn find_help(name: &str) -> Option<String> {
    TABLE.lines().find_map(|row| {
        let rest = row.strip_prefix("| `")?.strip_prefix(name)?.strip_prefix("` | ")?;
        let (_labels, meaning) = rest.strip_suffix(" |")?.split_once(" | ")?;
        // A help text must not start with a digit: a script that searches for the sample `NAME 1`
        // would match the `# HELP` line.
        let verb = if meaning.starts_with(char::is_numeric) { "is " } else { "" };
        Some(format!("{verb}{}", meaning.trim_start_matches("histogram: ")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_has_a_help_that_does_not_look_like_a_sample() {
        let names = Vec::from_iter(TABLE.lines().filter_map(|row| row.split('`').nth(1)));
        assert!(names.contains(&"postrider_drained"));
        for name in names {
            assert!(!find_help(name).expect(name).starts_with(char::is_numeric), "{name}");
        }
    }
}
