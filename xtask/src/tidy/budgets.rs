//! The length of lines, which is a rule, and of files, which is advice.

use super::finding::Finding;
use crate::workspace::TextFile;

const MAX_LINE_CHARS: usize = 100;
const MAX_FILE_LINES: usize = 500;

/// Rust and SQL lines fit a split screen.
pub(super) fn check_line_length(file: &TextFile) -> Vec<Finding> {
    if !file.is_rust() && !file.path.ends_with(".sql") {
        return Vec::new();
    }
    let long = file.text.lines().enumerate().filter(|(_, line)| {
        // A link can't be broken.
        line.chars().count() > MAX_LINE_CHARS && !line.contains("://")
    });
    long.map(|(at, line)| {
        let remedy = format!("{} characters; break it at {MAX_LINE_CHARS}", line.chars().count());
        Finding::new(&file.path, at + 1, "line length", remedy)
    })
    .collect()
}

/// Finds a file that is long enough to have more than one job.
pub(super) fn check_file_length(file: &TextFile) -> Vec<Finding> {
    let lines = file.count_lines_without_tests();
    if !file.is_rust() || file.is_test() || lines <= MAX_FILE_LINES {
        return Vec::new();
    }
    let remedy = format!("{lines} lines without tests; split it if it has several jobs");
    vec![Finding::new(&file.path, MAX_FILE_LINES + 1, "file length", remedy)]
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn a_line_of_101_characters_is_too_long_and_100_fit() {
        let long = format!("{}\n{}\n", "é".repeat(100), "x".repeat(101));
        let found = check_line_length(&sample("crates/core/src/a.rs", long.clone()));
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].line, 2);
        assert!(check_line_length(&sample("README.md", long)).is_empty());
    }

    #[test]
    fn a_file_of_501_lines_is_too_long_and_its_tests_are_free() {
        let body = "//\n".repeat(501);
        assert_eq!(check_file_length(&sample("crates/core/src/a.rs", body.clone())).len(), 1);
        assert!(check_file_length(&sample("crates/core/tests/a.rs", body.clone())).is_empty());
        let tested = format!("{}#[cfg(test)]\nmod tests {{\n{body}}}\n", "//\n".repeat(500));
        assert!(check_file_length(&sample("crates/core/src/a.rs", tested)).is_empty());
    }
}
