//! Traces, metrics and logs to an OpenTelemetry collector, by OTLP over HTTP.
//!
//! Invariant: a slow or unreachable collector can lose telemetry, but never affects a delivery.

mod logs;
mod metrics;
mod post;
mod traces;

use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use anyhow::Result;
use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};
use postrider_core::Sink;
use postrider_host::config::TraceConfig;
use postrider_host::control::read_host_name;
use postrider_kinds::name_messaging_system;

use self::logs::LogLayer;
use self::post::ExportThread;
use self::traces::TracedSink;
use crate::metrics::Metrics;

/// How long the end of the process waits for the last metrics and log lines.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

/// The exporters that the configuration asks for.
#[derive(Default)]
pub(crate) struct Exporters {
    traces: Option<(SdkTracerProvider, TraceConfig)>,
    metrics: Arc<OnceLock<Metrics>>,
    threads: Vec<ExportThread>,
}

impl Exporters {
    /// Starts the exporters. Also returns the layer that collects log lines, if logs are exported.
    ///
    /// # Errors
    /// When an address or a header is not usable.
    pub(crate) fn start(trace: &TraceConfig) -> Result<(Self, Option<LogLayer>)> {
        let mut exporters = Self::default();
        let resource = describe_process(trace);
        if let Some(url) = &trace.otlp {
            let provider = traces::build_provider(trace, url, resource.clone())?;
            exporters.traces = Some((provider, trace.clone()));
        }
        if let Some(url) = &trace.otlp_metrics {
            let all = Arc::clone(&exporters.metrics);
            exporters.threads.push(metrics::start(url, trace.metrics_every, &resource, all)?);
        }
        let logs = trace.otlp_logs.as_ref().map(|url| logs::start(url, &resource)).transpose()?;
        let (thread, layer) = logs.unzip();
        exporters.threads.extend(thread);
        Ok((exporters, layer))
    }

    pub(crate) fn find_tracer(&self) -> Option<SdkTracer> {
        self.traces.as_ref().map(|(provider, _)| provider.tracer("postrider"))
    }

    /// Returns `sink`, wrapped so that its deliveries are spans if traces are exported.
    pub(crate) fn trace_sink(&self, name: &str, kind: &str, sink: Arc<dyn Sink>) -> Arc<dyn Sink> {
        let Some((tracer, (_, trace))) = self.find_tracer().zip(self.traces.as_ref()) else {
            return sink;
        };
        let system =
            if trace.broker_as_system { name_messaging_system(kind) } else { "postrider" }.into();
        let relation = trace.relation;
        Arc::new(TracedSink { sink, name: name.to_owned(), system, tracer, relation })
    }

    /// Sets the metrics to export. The metrics exporter sends nothing before this call.
    pub(crate) fn set_metrics(&self, metrics: Metrics) {
        self.metrics.get_or_init(|| metrics);
    }

    /// Sends the remaining telemetry. Blocks for a few seconds at most.
    pub(crate) fn finish(&self) {
        let (running, ended) = mpsc::channel();
        self.threads.iter().for_each(|thread| thread.stop(running.clone()));
        drop(running);
        if let Some((provider, _)) = &self.traces
            && let Err(error) = provider.shutdown()
        {
            tracing::warn!(
                event = "otlp_flush_failed",
                %error,
                "cannot flush the trace exporter; the last traces may be lost"
            );
        }
        let _ = ended.recv_timeout(FINISH_TIMEOUT);
    }
}

/// Describes this process. The instance id keeps the series of several relays apart.
fn describe_process(trace: &TraceConfig) -> Resource {
    let instance = format!("{}-{}", read_host_name(), std::process::id());
    Resource::builder()
        .with_service_name(trace.service_name.clone())
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attribute(KeyValue::new("service.instance.id", instance))
        .build()
}
