//! Records each delivery as a span, and exports the spans by OTLP over HTTP.
//!
//! Invariant: a slow or unreachable collector can lose traces, but never affects a delivery. Spans
//! hold neither payloads nor keys.
//!
//! | attribute of a span | value |
//! |---|---|
//! | `messaging.system` | `postrider`, or the broker's name with `broker_as_system = true` |
//! | `messaging.operation.name`, `messaging.operation.type` | `send` |
//! | `messaging.destination.name`, `messaging.message.id` | the event's topic and id |
//! | `postrider.sink` | where the event goes |
//! | `postrider.partition`, `postrider.position` | where the event was read |
//! | `error.type` | the kind of error, or `held_back` if an earlier event of the key failed |

use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use opentelemetry::trace::{
    Link, Span as _, SpanContext, SpanId, SpanKind, Status, TraceContextExt as _, TraceFlags,
    TraceId, TraceState, Tracer as _,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider, Span};
use postrider_core::{Capabilities, Outcome, Publish, Record, Sink, TraceContext};
use postrider_host::config::{SpanRelation, TraceConfig};

use super::post::build_client;

/// Builds the tracer provider. It sends batches on its own thread.
///
/// # Errors
/// When the address or the sampling is not usable.
pub(super) fn build_provider(
    trace: &TraceConfig,
    url: &str,
    resource: Resource,
) -> Result<SdkTracerProvider> {
    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(build_client(url)?)
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(url)
        .build()
        .context("create the OTLP exporter")?;
    let sampler = Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(trace.sample)));
    Ok(SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_resource(resource)
        .with_sampler(sampler)
        .build())
}

/// Wraps a sink and records each delivery as a span.
pub(super) struct TracedSink {
    pub(super) sink: Arc<dyn Sink>,
    pub(super) name: String,
    pub(super) system: Arc<str>,
    pub(super) tracer: SdkTracer,
    pub(super) relation: SpanRelation,
}

impl TracedSink {
    /// Starts the span of one delivery. Returns `None` unless the event carries a sampled trace
    /// context.
    fn start_span(&self, batch: &Publish<'_>, record: &Record) -> Option<Span> {
        let event = &record.event;
        let producer = parse_span_context(&event.trace()?).filter(SpanContext::is_sampled)?;
        let builder = self
            .tracer
            .span_builder(format!("send {}", event.topic()))
            // OpenTelemetry's conventions reserve `Producer` for the span whose context the message
            // carries.
            .with_kind(SpanKind::Client)
            .with_links(vec![Link::with_context(producer.clone())])
            .with_attributes([
                KeyValue::new("messaging.system", Arc::clone(&self.system)),
                KeyValue::new("messaging.operation.name", "send"),
                KeyValue::new("messaging.operation.type", "send"),
                KeyValue::new("messaging.destination.name", event.topic().to_string()),
                KeyValue::new("messaging.message.id", event.id().to_string()),
                KeyValue::new("postrider.sink", self.name.clone()),
                KeyValue::new("postrider.partition", batch.partition().to_string()),
                KeyValue::new("postrider.position", record.position.to_string()),
            ]);
        let parent = match self.relation {
            SpanRelation::Link => Context::new(),
            SpanRelation::Child => Context::new().with_remote_span_context(producer),
        };
        Some(self.tracer.build_with_context(builder, &parent))
    }
}

/// Parses the span context that the event's producer attached.
fn parse_span_context(trace: &TraceContext) -> Option<SpanContext> {
    let mut parts = trace.traceparent.split('-').skip(1);
    let trace_id = TraceId::from_hex(parts.next()?).ok()?;
    let span_id = SpanId::from_hex(parts.next()?).ok()?;
    let flags = TraceFlags::new(u8::from_str_radix(parts.next()?, 16).ok()?);
    // An invalid `tracestate` is ignored, and the trace continues without it.
    let state = trace.tracestate.as_deref().unwrap_or_default();
    let state = state.parse::<TraceState>().unwrap_or_default();
    Some(SpanContext::new(trace_id, span_id, flags, true, state)).filter(SpanContext::is_valid)
}

#[async_trait]
impl Sink for TracedSink {
    fn capabilities(&self) -> Capabilities {
        self.sink.capabilities()
    }

    fn size_code(&self) -> Option<&'static postrider_core::Code> {
        self.sink.size_code()
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let spans: Vec<_> =
            batch.records().iter().map(|record| self.start_span(&batch, record)).collect();
        let outcomes = self.sink.publish(batch).await;
        // A span ends when it is dropped.
        for (span, outcome) in spans.into_iter().zip(&outcomes) {
            let Some(mut span) = span else { continue };
            let (kind, text) = match outcome {
                Outcome::Confirmed | Outcome::Duplicate => continue,
                Outcome::Failed(error) => (error.kind().to_string(), error.chain()),
                Outcome::HeldBack => {
                    ("held_back".into(), "held back behind an earlier event of its key".into())
                }
            };
            span.set_attribute(KeyValue::new("error.type", kind));
            span.set_status(Status::error(text));
        }
        outcomes
    }

    async fn check(&self) -> postrider_core::Result<()> {
        self.sink.check().await
    }

    async fn close(&self) -> postrider_core::Result<()> {
        self.sink.close().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parent_is_taken_from_well_formed_headers_alone() {
        let good = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let trace = TraceContext::new(good, Some("no = valid,,state".to_owned())).expect("valid");
        let span = parse_span_context(&trace).expect("a parent");
        assert_eq!(span.trace_id().to_string(), "4bf92f3577b34da6a3ce929d0e0e4736");
        assert!(span.is_sampled() && span.is_remote());
        let zero = "00-00000000000000000000000000000000-00f067aa0ba902b7-01";
        assert!(parse_span_context(&TraceContext::new(zero, None).expect("of the form")).is_none());
    }
}
