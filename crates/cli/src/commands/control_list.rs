//! Prints the controls that a command has set or ended.

use anyhow::Result;
use postrider_adapter::text::escape;
use postrider_core::Control;
use serde_json::json;

use crate::output::Output;

/// Prints each control after `verb`, which is in the past tense, such as `paused`.
pub(super) fn print_controls(verb: &str, controls: &[Control], output: Output) -> Result<()> {
    if output.json {
        return Ok(output.print_json_line(&json!({ verb: controls }))?);
    }
    if controls.is_empty() {
        output.print_line(format!(
            "nothing was {verb}: there is no matching pause or drained relay; see postrider status"
        ))?;
    }
    for control in controls {
        output.print_line(format!("{verb}: {}", escape(&control.to_string())))?;
    }
    Ok(())
}
