//! Counts the skipped tests by their reason, for the summary.

use std::collections::BTreeMap;

/// Why a slow test is skipped. The clients' kit uses the same words.
pub(super) const ONLY_IN_FULL: &str = "it runs with --full";

/// The number of skipped tests for each reason.
#[derive(Default)]
pub(super) struct Skips(BTreeMap<String, u64>);

impl Skips {
    pub(super) fn add(&mut self, reason: &str, count: u64) {
        *self.0.entry(reason.to_owned()).or_default() += count;
    }

    /// Adds the kit's lines, such as `skipped 3: it cannot be installed`.
    pub(super) fn add_output(&mut self, output: &str) {
        let lines = output.lines().filter_map(|at| at.strip_prefix("skipped ")?.split_once(": "));
        for (count, reason) in lines {
            self.add(reason, count.parse().unwrap_or(0));
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.0.values().sum()
    }

    /// Returns one line for each reason, the most frequent first. The lines add up to `total`.
    pub(super) fn format(mut self, total: u64) -> String {
        self.add("a whole step, or its runner gives no reason", total.saturating_sub(self.count()));
        let mut rows = Vec::from_iter(self.0.into_iter().filter(|(_, count)| *count > 0));
        rows.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        rows.iter().map(|(reason, count)| format!("{count:>5} left out: {reason}\n")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_reasons_are_added_up_and_no_test_is_missing() {
        let mut skips = Skips::default();
        skips.add("slow", 2);
        skips.add_output("test a ... ok\nskipped 3: slow\nskipped 9: no server: none\n");
        let text = skips.format(15);
        let expected = "    9 left out: no server: none\n    5 left out: slow\n    1 left out: a";
        assert!(text.starts_with(expected), "{text}");
    }
}
