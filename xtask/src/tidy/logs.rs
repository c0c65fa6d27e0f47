//! Every log line has a stable name. `reference.rs` lists these names on a page.

use super::finding::Finding;
use crate::workspace::{TextFile, is_product_source};

const LEVELS: &[&str] = &["error", "warn", "info", "debug", "trace"];

/// Finds the log lines that have no name.
pub(super) fn check_log_events(files: &[TextFile]) -> Vec<Finding> {
    let remedy = "begin it with a stable name: event = \"sink_unavailable\"";
    let mut findings = Vec::new();
    for file in files.iter().filter(|file| file.is_rust() && is_product_source(file)) {
        for (line, _, arguments) in list_log_calls(file) {
            if !arguments.starts_with("event = \"") {
                findings.push(Finding::new(&file.path, line, "log event", remedy));
            }
        }
    }
    findings
}

/// Returns the line and the level of each call that logs, and the code from its first argument on.
pub(super) fn list_log_calls(file: &TextFile) -> Vec<(usize, &str, &str)> {
    let code = file.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let calls = code.match_indices("!(").filter_map(|(at, _)| {
        let (before, call) = code.split_at(at);
        let level = before.rsplit(|c: char| !c.is_alphanumeric() && c != '_').next()?;
        let is_comment = before.lines().last()?.trim_start().starts_with("//");
        let is_log = LEVELS.contains(&level) && !is_comment;
        is_log.then(|| (before.lines().count(), level, call[2..].trim_start()))
    });
    calls.collect()
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn a_line_without_a_name_is_found() {
        let code = "warn!(\n    event = \"a\", \"x\");\ninfo!(\"x\");\n\
                    info!(event = \"a\", \"x\");\ncompile_error!(\"x\");";
        let files = [sample("crates/relay/src/a.rs", code)];
        let lines: Vec<_> = check_log_events(&files).iter().map(|finding| finding.line).collect();
        assert_eq!(lines, [3]);
    }
}
