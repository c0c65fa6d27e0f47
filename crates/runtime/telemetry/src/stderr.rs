//! Writes log lines to standard error, with their priority if systemd's journal reads them.
//!
//! # Metrics
//!
//! - `postrider_log_lines_dropped_total`: log lines that were dropped because nobody read standard
//!   error

use std::io::{self, Write};
use std::sync::{Arc, OnceLock};

use postrider_adapter::text::escape_json;
use postrider_host::config::LogFormat;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use crate::platform::{identify_stderr, is_stderr_a_file};
use crate::spool::{OnDrop, Spool};

/// The spool that all lines go through. Without one, each caller writes its own lines.
static SPOOL: OnceLock<Option<Arc<Spool>>> = OnceLock::new();

/// Makes sure that no later line waits long for a reader. A file has no reader to wait for, and
/// gets every line.
pub(crate) fn start_spool() {
    let on_drop = OnDrop { count: || count_dropped(1), report: report_dropped };
    let start = || Spool::start(io::stderr(), on_drop).ok();
    SPOOL.get_or_init(|| if is_stderr_a_file() { None } else { start() });
}

fn find_spool() -> Option<&'static Spool> {
    SPOOL.get()?.as_deref()
}

/// Waits until all log lines are written, but only a few seconds if nobody reads them. Call it
/// before the process exits.
pub fn flush() {
    if let Some(spool) = find_spool() {
        spool.flush();
    }
}

pub(crate) fn count_dropped(lines: u64) {
    metrics::counter!("postrider_log_lines_dropped_total").increment(lines);
}

fn report_dropped(lines: u64) {
    tracing::error!(
        event = "log_lines_dropped",
        lines,
        "log lines are missing here, because standard error was not read in time"
    );
}

/// Standard error, for lines of one level. Each call of `write` must carry whole lines.
#[derive(Clone, Copy)]
pub(crate) struct Stderr {
    is_json: bool,
    is_journal: bool,
    level: Level,
}

impl Stderr {
    /// Returns the writer for errors.
    pub(crate) fn new(format: &LogFormat) -> Self {
        // A process inherits the variable even if its output is redirected, so it is compared.
        let journal = std::env::var("JOURNAL_STREAM").ok();
        let is_journal = journal.is_some() && journal == identify_stderr();
        Self { is_json: *format == LogFormat::Json, is_journal, level: Level::ERROR }
    }

    /// Returns the prefix of sd-daemon(3), which the journal removes from the line.
    fn choose_prefix(self) -> &'static str {
        match self.level {
            _ if !self.is_journal => "",
            Level::ERROR => "<3>",
            Level::WARN => "<4>",
            Level::INFO => "<6>",
            _ => "<7>",
        }
    }
}

impl<'a> MakeWriter<'a> for Stderr {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        *self
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Self {
        Self { level: *metadata.level(), ..*self }
    }
}

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let prefix = self.choose_prefix();
        let text = String::from_utf8_lossy(bytes);
        let mut lines: String =
            text.split_inclusive('\n').flat_map(|line| [prefix, line]).collect();
        if self.is_json {
            lines = escape_json(&lines).into_owned();
        }
        match find_spool() {
            Some(spool) => spool.push(lines),
            None => io::stderr().write_all(lines.as_bytes())?,
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
