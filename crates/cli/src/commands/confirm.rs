//! Asks a person to confirm a change.

use std::io::{IsTerminal, Write};

use anyhow::{Context, Result, bail};
use postrider_host::error::Usage;

/// Returns whether there is a terminal on which a person can be asked.
pub(super) fn has_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Asks for confirmation, unless `yes` is set. Without a terminal, `yes` is required.
///
/// # Errors
/// When the answer is not yes, or there is no terminal to ask on.
pub(super) fn confirm(question: &str, yes: bool) -> Result<()> {
    if yes {
        return Ok(());
    }
    if !has_terminal() {
        let text = format!(
            "cannot ask for confirmation without a terminal; add --yes to confirm this: {question}"
        );
        return Err(Usage(text).into());
    }
    eprint!("{question} [y/N] ");
    std::io::stderr().flush().context("ask for confirmation")?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).context("read the answer")?;
    if !matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes") {
        bail!("nothing was changed");
    }
    Ok(())
}
