//! Exports the series of `/metrics` by OTLP.
//!
//! Invariant: names are unchanged and values are cumulative, so a lost request loses no count.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value::StringValue;
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::number_data_point::Value::AsDouble;
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint,
    ResourceMetrics, ScopeMetrics, Sum,
};
use opentelemetry_sdk::Resource;
use prost::Message;

use super::post::{ExportThread, build_attribute, build_scope, convert_resource, read_unix_nanos};
use crate::metrics::help::find_help;
use crate::metrics::{Metrics, Series, Value};

/// Starts the thread that exports `metrics` at each interval. It sends nothing until `metrics` is
/// set.
pub(super) fn start(
    url: &str,
    every: Duration,
    resource: &Resource,
    metrics: Arc<OnceLock<Metrics>>,
) -> Result<ExportThread> {
    let resource = convert_resource(resource);
    let started = read_unix_nanos();
    let collect = move || {
        let all = metrics.get()?.list_series();
        let now = read_unix_nanos();
        let by_name = all.chunk_by(|one, other| one.name == other.name);
        let metrics = by_name.filter_map(|series| convert(series, started, now)).collect();
        let scope = ScopeMetrics { scope: Some(build_scope()), metrics, ..Default::default() };
        let resource_metrics = vec![ResourceMetrics {
            resource: Some(resource.clone()),
            scope_metrics: vec![scope],
            ..Default::default()
        }];
        Some(ExportMetricsServiceRequest { resource_metrics }.encode_to_vec())
    };
    ExportThread::start("metrics", url, every, Box::new(collect))
}

/// Converts the series of one name.
fn convert(all: &[Series], start_time_unix_nano: u64, time_unix_nano: u64) -> Option<Metric> {
    let mut numbers = Vec::new();
    let mut histograms = Vec::new();
    for series in all {
        let labels = series.labels.iter();
        let attributes =
            labels.map(|(name, value)| build_attribute(name, StringValue(value.clone()))).collect();
        match &series.value {
            Value::Counter(value) | Value::Gauge(value) => numbers.push(NumberDataPoint {
                attributes,
                start_time_unix_nano,
                time_unix_nano,
                value: Some(AsDouble(*value)),
                ..Default::default()
            }),
            Value::Histogram(values) => histograms.push(HistogramDataPoint {
                attributes,
                start_time_unix_nano,
                time_unix_nano,
                count: values.count,
                sum: Some(values.sum),
                bucket_counts: values.classic.clone(),
                explicit_bounds: values.bounds.to_vec(),
                ..Default::default()
            }),
        }
    }
    let first = all.first()?;
    let aggregation_temporality = AggregationTemporality::Cumulative.into();
    let data = match first.value {
        Value::Counter(_) => {
            Data::Sum(Sum { data_points: numbers, aggregation_temporality, is_monotonic: true })
        }
        Value::Gauge(_) => Data::Gauge(Gauge { data_points: numbers }),
        Value::Histogram(_) => {
            Data::Histogram(Histogram { data_points: histograms, aggregation_temporality })
        }
    };
    let description = find_help(&first.name).unwrap_or_default();
    Some(Metric { name: first.name.clone(), description, data: Some(data), ..Default::default() })
}
