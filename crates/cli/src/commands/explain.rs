//! `explain`: the reason and the remedy of a code.

use anyhow::Result;
use postrider_core::{Code, Step};
use postrider_host::error::Usage;
use postrider_kinds::KINDS;
use postrider_settings::suggest;
use serde_json::json;

use super::advice::describe_accepting;
use crate::output::{Output, TextStyle};

/// Prints the reason and the remedy of the given code, or of all codes.
///
/// # Errors
/// When this build has no such code.
pub(super) fn run(given: Option<&str>, output: Output) -> Result<()> {
    let mut all = KINDS.list_codes();
    if let Some(given) = given {
        // Ignore case and punctuation: messages show a code as `[net.login]`, Rust as `NET_LOGIN`.
        let plain = |id: &str| id.replace(|c: char| !c.is_alphanumeric(), "").to_lowercase();
        let hint = suggest(given, all.iter().map(|code| code.id));
        all.retain(|code| plain(code.id) == plain(given));
        if all.is_empty() {
            let text = format!("this build has no code {given:?}; postrider explain lists all");
            return Err(Usage(text + &hint).into());
        }
    }
    for code @ Code { id, level, why, remedy, .. } in all {
        let level = level.name();
        let document = json!({ "code": id, "level": level, "why": why, "remedy": remedy });
        let id = output.paint(TextStyle::Strong, *id);
        let mut text = format!("{id} ({level})\n  why:    {why}\n  remedy: {remedy}");
        if code.step == Step::Safety {
            text += &format!("\n  or:     {}", describe_accepting(code));
        }
        output.print_result(&document, &text)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_has_one_meaning() {
        for pair in KINDS.list_codes().windows(2) {
            assert_ne!(pair[0].id, pair[1].id);
        }
    }

    #[cfg(feature = "full")]
    #[test]
    fn the_pages_show_every_code() {
        use postrider_servers::pages::{compare_or_write, locate};

        const PAGE: &str = "docs/reference/error-codes.md";
        const HEADING: &str = "| code | level | why it matters | remedy |\n|---|---|---|---|\n";
        let page = std::fs::read_to_string(locate(PAGE)).expect("a readable page");
        let mut text = [page.split_once(HEADING).expect("the table").0, HEADING].concat();
        for Code { id, level, why, remedy, .. } in KINDS.list_codes() {
            text += &format!("| `{id}` | {} | {why} | {remedy} |\n", level.name());
        }
        compare_or_write(PAGE, &text);
    }
}
