//! Exports Postrider's own log lines by OTLP. Lines of libraries are left out, because they may
//! show requests and would report each export.
//!
//! Invariant: logging never waits for the collector. A full queue drops the new line.

use std::fmt::Debug;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use anyhow::Result;
use opentelemetry::trace::TraceId;
use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::common::v1::AnyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs, SeverityNumber};
use opentelemetry_sdk::Resource;
use postrider_adapter::text::escape;
use prost::Message;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use super::post::{ExportThread, build_attribute, build_scope, convert_resource, read_unix_nanos};
use crate::owner::{Owner, find_owner};

const SEND_EVERY: Duration = Duration::from_secs(1);
/// The length of the queue, and so the most lines that are sent in a second.
const MAX_LINES: usize = 2_048;
/// Longer messages and fields are cut.
const MAX_TEXT_CHARS: usize = 2_048;

/// Puts log lines into the queue.
pub(crate) struct LogLayer(SyncSender<LogRecord>);

/// Starts the thread that exports log lines, and returns it with the layer that collects them.
pub(super) fn start(url: &str, resource: &Resource) -> Result<(ExportThread, LogLayer)> {
    let (sender, queue) = sync_channel(MAX_LINES);
    let resource = convert_resource(resource);
    let collect = move || {
        let log_records: Vec<LogRecord> = queue.try_iter().take(MAX_LINES).collect();
        if log_records.is_empty() {
            return None;
        }
        let scope = ScopeLogs { scope: Some(build_scope()), log_records, ..Default::default() };
        let resource_logs = vec![ResourceLogs {
            resource: Some(resource.clone()),
            scope_logs: vec![scope],
            ..Default::default()
        }];
        Some(ExportLogsServiceRequest { resource_logs }.encode_to_vec())
    };
    Ok((ExportThread::start("logs", url, SEND_EVERY, Box::new(collect))?, LogLayer(sender)))
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for LogLayer {
    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        if !event.metadata().target().starts_with("postrider") {
            return;
        }
        let level = *event.metadata().level();
        let severity = match level {
            Level::ERROR => SeverityNumber::Error,
            Level::WARN => SeverityNumber::Warn,
            Level::INFO => SeverityNumber::Info,
            Level::DEBUG => SeverityNumber::Debug,
            Level::TRACE => SeverityNumber::Trace,
        };
        let now = read_unix_nanos();
        let mut line = Line(LogRecord {
            time_unix_nano: now,
            observed_time_unix_nano: now,
            severity_number: severity.into(),
            severity_text: level.to_string(),
            ..LogRecord::default()
        });
        event.record(&mut line);
        if let Some(Owner { key, name }) = find_owner(event, context.event_scope(event)) {
            line.0.attributes.push(build_attribute(key, Value::StringValue(name)));
        }
        let _ = self.0.try_send(line.0);
    }
}

/// Fills an OTLP log record from the fields of a `tracing` event.
struct Line(LogRecord);

impl Line {
    fn add(&mut self, field: &Field, value: Value) {
        match field.name() {
            "message" => self.0.body = Some(AnyValue { value: Some(value) }),
            name => self.0.attributes.push(build_attribute(name, value)),
        }
    }
}

impl Visit for Line {
    fn record_str(&mut self, field: &Field, text: &str) {
        if field.name() == "trace_id"
            && let Ok(id) = TraceId::from_hex(text)
        {
            self.0.trace_id = id.to_bytes().to_vec();
        }
        self.add(field, Value::StringValue(escape(text).chars().take(MAX_TEXT_CHARS).collect()));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, Value::IntValue(value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.record_i64(field, i64::try_from(value).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn a_queue_that_nobody_empties_holds_a_bounded_amount_of_our_own_lines() {
        let (sender, queue) = sync_channel(2);
        let subscriber = tracing_subscriber::registry().with(LogLayer(sender));
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(target: "hyper", "a request");
            (0..10).for_each(|_| tracing::warn!(error = "x".repeat(100_000), "failed"));
        });
        let sizes: Vec<usize> = queue.try_iter().map(|line| line.encoded_len()).collect();
        assert_eq!(sizes.len(), 2);
        assert!(sizes.iter().all(|size| (2_048..2_200).contains(size)), "{sizes:?}");
    }
}
