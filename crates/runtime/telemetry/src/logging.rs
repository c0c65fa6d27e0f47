//! Log lines on standard error, and the exports to a collector.
//!
//! Invariant: logs never go to standard output, which carries the command's result. One log event
//! is one line, without control characters from its fields.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use postrider_adapter::text::{escape, is_color_enabled};
use postrider_core::Sink;
use postrider_host::config::{LogConfig, LogFormat, TraceConfig, check_level, normalize_level};
use postrider_host::error::Usage;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, reload};

use crate::metrics::Metrics;
use crate::owner::{OwnerLayer, WithOwner};
pub use crate::stderr::flush;
use crate::stderr::{Stderr, start_spool};

#[cfg(feature = "otlp")]
use crate::otlp::Exporters;

/// Overrides the level that the configuration or the command chose.
const LEVEL_VARIABLE: &str = "POSTRIDER_LOG";

/// Prefixes of libraries that log each request. Only their warnings are of use to an operator.
const NOISY_LIBRARIES: [&str; 2] = ["azure", "typespec"];

/// Whether [`report_error`] writes JSON.
static HAS_JSON_ERRORS: AtomicBool = AtomicBool::new(false);

/// The log filter and the running exporters.
pub struct Tracing {
    filter: reload::Handle<EnvFilter, Registry>,
    #[cfg(feature = "otlp")]
    exporters: Exporters,
}

impl postrider_host::Observer for Tracing {
    fn trace_sink(&self, name: &str, kind: &str, sink: Arc<dyn Sink>) -> Arc<dyn Sink> {
        #[cfg(feature = "otlp")]
        let sink = self.exporters.trace_sink(name, kind, sink);
        let _ = (name, kind);
        sink
    }

    /// Changes the log level, unless `POSTRIDER_LOG` overrides it.
    fn set_level(&self, level: &str) {
        if let Err(error) = build_filter(level).and_then(|new| Ok(self.filter.reload(new)?)) {
            tracing::warn!(
                event = "log_level_unchanged",
                %error,
                "cannot change the log level; the previous level stays in force"
            );
        }
    }
}

impl Tracing {
    /// Starts sending `metrics`, if the configuration names a collector for them.
    pub fn export_metrics(&self, metrics: &Metrics) {
        #[cfg(feature = "otlp")]
        self.exporters.set_metrics(metrics.clone());
        let _ = metrics;
    }

    /// Flushes the exporters and the log. Blocks for a few seconds at most.
    pub fn finish(&self) {
        #[cfg(feature = "otlp")]
        self.exporters.finish();
        flush();
    }
}

/// Returns the log settings of short commands: warnings only.
pub fn quiet_config() -> LogConfig {
    LogConfig { format: LogFormat::Text, level: "warn".to_owned() }
}

/// Limits the [`NOISY_LIBRARIES`] to warnings, unless the directives name them.
fn limit_noisy_libraries(directives: &str) -> String {
    let parts: Vec<&str> = directives.split(',').map(str::trim).collect();
    let is_verbose =
        |part: &&str| ["info", "debug", "trace"].contains(&&*part.to_ascii_lowercase());
    let has_verbose_level = parts.iter().any(is_verbose);
    let mut whole = directives.to_owned();
    for library in NOISY_LIBRARIES {
        let is_named = parts.iter().any(|part| part.starts_with(library));
        if !is_named && has_verbose_level {
            whole += &format!(",{library}=warn");
        }
    }
    whole
}

/// Formats the message and the fields of events and spans as usual, then escapes them.
struct EscapedFields;

impl<'a> FormatFields<'a> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut out: Writer<'a>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        out.write_str(&escape(&text))
    }
}

fn build_lines(format: &LogFormat) -> Box<dyn Layer<Registry> + Send + Sync> {
    let lines = tracing_subscriber::fmt::layer::<Registry>().with_writer(Stderr::new(format));
    if *format == LogFormat::Json {
        let lines = lines.json().flatten_event(true).with_current_span(false).with_span_list(false);
        lines.map_event_format(WithOwner).boxed()
    } else {
        let color = is_color_enabled() && std::io::stderr().is_terminal();
        lines.fmt_fields(EscapedFields).with_ansi(color).with_target(false).boxed()
    }
}

/// Chooses the format of [`report_error`]. [`start`] does so too.
pub fn set_error_format(format: &LogFormat) {
    HAS_JSON_ERRORS.store(*format == LogFormat::Json, Ordering::Relaxed);
}

/// Writes the error that ends a command: as one line if the log is JSON, and otherwise as `text`,
/// which must be escaped and end with a line break.
pub fn report_error(error: &anyhow::Error, text: &str) {
    // A reader who is behind must not miss this line among the dropped ones.
    flush();
    if !HAS_JSON_ERRORS.load(Ordering::Relaxed) {
        let _ = Stderr::new(&LogFormat::Text).write_all(text.as_bytes());
        return;
    }
    let code = postrider_host::error::find_code(error).map(|code| code.id);
    let error = format!("{error:#}");
    // The process's own subscriber may not have started, and its filter could hide the line.
    let subscriber = tracing_subscriber::registry().with(build_lines(&LogFormat::Json));
    tracing::subscriber::with_default(subscriber, || {
        tracing::error!(event = "command_failed", code, %error, "the command has failed");
    });
}

fn build_filter(level: &str) -> Result<EnvFilter> {
    let directives = match std::env::var(LEVEL_VARIABLE) {
        Ok(text) if !text.is_empty() => text,
        Ok(_) | Err(_) => level.to_owned(),
    };
    let directives = normalize_level(&directives);
    check_level(&directives).map_err(|text| Usage(format!("{LEVEL_VARIABLE}: {text}")))?;
    let directives = limit_noisy_libraries(&directives);
    EnvFilter::builder().parse(&directives).context("read the log level")
}

/// Makes sure that neither an error's report nor a panic's waits long for the reader of standard
/// error, even before [`start`]. It replaces the panic hook, so only a binary should call it.
pub fn never_block() {
    start_spool();
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text += &format!("stack backtrace:\n{backtrace}");
        }
        let _ = Stderr::new(&LogFormat::Text).write_all(text.as_bytes());
        // The process may end with this panic.
        flush();
    }));
}

/// Sets the process up to log and trace. Call once, and call [`Tracing::finish`] before the process
/// exits. If nobody reads standard error, lines are dropped and counted, so that logging never
/// stops the process.
///
/// # Errors
/// When `POSTRIDER_LOG` is not a level, or the exporter can't be created.
pub fn start(log: &LogConfig, trace: Option<&TraceConfig>) -> Result<Tracing> {
    start_spool();
    install(log, trace)
}

/// Sets a short command up to log its warnings. Each line waits for its reader, so that it keeps
/// its place among the command's output.
///
/// # Errors
/// When `POSTRIDER_LOG` is not a level.
pub fn start_quiet() -> Result<Tracing> {
    install(&quiet_config(), None)
}

fn install(log: &LogConfig, trace: Option<&TraceConfig>) -> Result<Tracing> {
    let (filter, handle) = reload::Layer::new(build_filter(&log.level)?);
    set_error_format(&log.format);
    let lines = build_lines(&log.format);
    let lines = lines.and_then(OwnerLayer).and_then(crate::repeats::RepeatLimit).boxed();
    let registry = tracing_subscriber::registry();
    #[cfg(feature = "otlp")]
    {
        use tracing_subscriber::filter::LevelFilter;

        let (exporters, logs) = trace.map(Exporters::start).transpose()?.unwrap_or_default();
        let lines = if let Some(logs) = logs { lines.and_then(logs).boxed() } else { lines };
        let spans = exporters.find_tracer().map(|tracer| {
            tracing_opentelemetry::layer().with_tracer(tracer).with_filter(LevelFilter::INFO)
        });
        let registry = registry.with(lines.with_filter(filter)).with(spans);
        registry.try_init().context("set up logging")?;
        Ok(Tracing { filter: handle, exporters })
    }
    #[cfg(not(feature = "otlp"))]
    {
        let _ = trace;
        registry.with(lines.with_filter(filter)).try_init().context("set up logging")?;
        Ok(Tracing { filter: handle })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_are_heard_as_little_as_may_be_unless_they_are_named() {
        for (asked, added) in [
            ("info", ",azure=warn,typespec=warn"),
            ("DEBUG,postrider_relay=trace", ",azure=warn,typespec=warn"),
            ("info,azure_data_cosmos=info", ",typespec=warn"),
            ("warn", ""),
            ("error", ""),
            ("postrider_relay=debug", ""),
        ] {
            assert_eq!(limit_noisy_libraries(asked), format!("{asked}{added}"));
            check_level(&limit_noisy_libraries(asked)).expect("directives");
        }
    }
}
