//! The toy sink of docs/design/toy-sink.md: adding a sink changes little outside its folder.

use std::process::Command;

#[test]
fn the_toy_sink_applies_and_changes_at_most_twelve_lines_in_six_files_elsewhere() {
    let output = Command::new("git")
        .args(["apply", "--unidiff-zero", "--check", "--numstat", "docs/design/toy-sink.md"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .output()
        .expect("git runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let table = String::from_utf8_lossy(&output.stdout);
    let files: Vec<_> = table.lines().filter(|row| !row.contains("crates/sinks/toy/")).collect();
    let counts = files.iter().flat_map(|row| row.split('\t').take(2));
    let lines: usize = counts.map(|count| count.parse::<usize>().expect("a count")).sum();
    assert!((1..=6).contains(&files.len()) && lines <= 12, "{table}");
}
