//! Reports the error with which a command has failed.

use postrider_adapter::text::escape;
use postrider_settings::Problems;
use postrider_telemetry::logging;

/// Prints the error and its causes in the log's format. As text, each layer has a line.
pub(crate) fn report_error(error: &anyhow::Error) {
    let mut layers: Vec<String> = error.chain().map(ToString::to_string).collect();
    // Drivers often repeat a cause with an error number added. Keep only the longer text.
    for index in (1..layers.len()).rev() {
        if layers[index].contains(layers[index - 1].as_str()) && index > 1 {
            layers.remove(index - 1);
        }
    }
    let mut whole = String::new();
    for (depth, text) in layers.iter().enumerate() {
        let label = if depth == 0 { "error" } else { "  because" };
        // Only a list of configuration problems has line breaks of our own. Other line breaks are
        // escaped, because a server's message could use them to forge a line.
        let is_list = error.is::<Problems>();
        let lines: Vec<_> = text.split(|c| is_list && c == '\n').map(escape).collect();
        whole += &format!("{label}: {}\n", lines.join("\n"));
    }
    if let Some(code) = postrider_host::error::find_code(error) {
        whole += &format!("  see: postrider explain {}\n", code.id);
    }
    logging::report_error(error, &whole);
}
