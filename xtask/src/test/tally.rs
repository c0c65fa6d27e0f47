//! Counts of tests, and how to read them where nextest does not run the tests.
//!
//! Invariant: only a test runner's summary line is counted.

use std::fmt;
use std::iter::Sum;

/// How many tests passed, failed and were not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Tally {
    pub passed: u64,
    pub failed: u64,
    pub skipped: u64,
}

impl Tally {
    /// Adds up every closing line of `cargo test`, or of the clients' kit, in an output.
    pub(super) fn from_output(output: &str) -> Self {
        output.lines().filter_map(parse_libtest).sum()
    }

    /// Adds a part such as `3 passed`; other parts (`0 measured`) count nothing.
    fn add(&mut self, part: &str) {
        let mut words = part.trim().splitn(2, ' ');
        let Some(Ok(count)) = words.next().map(str::parse::<u64>) else { return };
        match words.next().unwrap_or_default().trim() {
            "passed" => self.passed += count,
            "failed" => self.failed += count,
            "ignored" => self.skipped += count,
            _ => {}
        }
    }
}

/// `test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.1s`
fn parse_libtest(line: &str) -> Option<Tally> {
    // The kit indents the output of its children, whose tests it has counted already.
    let counts = line.strip_prefix("test result: ")?;
    let mut tally = Tally::default();
    for part in counts.split_once(". ")?.1.split(';') {
        tally.add(part);
    }
    Some(tally)
}

impl Sum for Tally {
    fn sum<I: Iterator<Item = Self>>(tallies: I) -> Self {
        tallies.fold(Self::default(), |sum, tally| Self {
            passed: sum.passed + tally.passed,
            failed: sum.failed + tally.failed,
            skipped: sum.skipped + tally.skipped,
        })
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passed, {} failed", self.passed, self.failed)?;
        if self.skipped > 0 {
            write!(f, ", {} skipped", self.skipped)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_closing_line_is_read_and_other_lines_count_nothing() {
        let output = "running 4 tests\ntest a ... ok\n\
            test result: FAILED. 3 passed; 1 failed; 2 ignored; 0 measured; 7 filtered out; \
            finished in 0.10s\n\
            9 passed, 9 failed\n";
        assert_eq!(Tally::from_output(output), Tally { passed: 3, failed: 1, skipped: 2 });
        assert_eq!(Tally::from_output("test result: ok. nonsense"), Tally::default());
        let shown = "    test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured;";
        assert_eq!(Tally::from_output(shown), Tally::default());
    }

    #[test]
    fn the_closing_line_has_its_form() {
        let tally = |skipped| Tally { passed: 7, failed: 1, skipped }.to_string();
        assert_eq!(tally(0), "7 passed, 1 failed");
        assert_eq!(tally(2), "7 passed, 1 failed, 2 skipped");
    }
}
