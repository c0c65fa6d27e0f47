//! Prometheus' protobuf format, `io.prometheus.client.MetricFamily`.
//!
//! Invariant: a histogram carries both its classic and its native buckets; the Prometheus server
//! chooses which to keep.

use postrider_recorder::{Distribution, SCHEMA, Series, Value, ZERO_THRESHOLD};
use prost::Message;

use super::help::find_help;

pub(super) const CONTENT_TYPE: &str =
    "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited";

/// The format's numbers for the types of metric.
const COUNTER: i32 = 0;
const GAUGE: i32 = 1;
const HISTOGRAM: i32 = 4;

#[derive(Message)]
struct Family {
    #[prost(string, required, tag = "1")]
    name: String,
    #[prost(string, optional, tag = "2")]
    help: Option<String>,
    #[prost(int32, required, tag = "3")]
    kind: i32,
    #[prost(message, repeated, tag = "4")]
    metrics: Vec<Metric>,
}

#[derive(Message)]
struct Metric {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, optional, tag = "2")]
    gauge: Option<Number>,
    #[prost(message, optional, tag = "3")]
    counter: Option<Number>,
    #[prost(message, optional, tag = "7")]
    histogram: Option<Histogram>,
}

#[derive(Message)]
struct Label {
    #[prost(string, required, tag = "1")]
    name: String,
    #[prost(string, required, tag = "2")]
    value: String,
}

#[derive(Message)]
struct Number {
    #[prost(double, required, tag = "1")]
    value: f64,
}

#[derive(Message)]
struct Histogram {
    #[prost(uint64, required, tag = "1")]
    count: u64,
    #[prost(double, required, tag = "2")]
    sum: f64,
    #[prost(message, repeated, tag = "3")]
    classic: Vec<Bucket>,
    #[prost(sint32, required, tag = "5")]
    schema: i32,
    #[prost(double, required, tag = "6")]
    zero_threshold: f64,
    #[prost(uint64, required, tag = "7")]
    zeros: u64,
    #[prost(message, repeated, tag = "12")]
    spans: Vec<Span>,
    /// Each native bucket's count minus the count of the previous bucket.
    #[prost(sint64, repeated, packed = "false", tag = "13")]
    deltas: Vec<i64>,
}

#[derive(Message)]
struct Bucket {
    #[prost(uint64, required, tag = "1")]
    cumulative_count: u64,
    #[prost(double, required, tag = "2")]
    upper_bound: f64,
}

/// A run of consecutive native buckets.
#[derive(Message)]
struct Span {
    /// The number of empty buckets since the previous span. In the first span, it is the index of
    /// the first bucket.
    #[prost(sint32, required, tag = "1")]
    offset: i32,
    #[prost(uint32, required, tag = "2")]
    length: u32,
}

/// Encodes series that are ordered by name.
pub(super) fn encode(all: &[Series]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for same_name in all.chunk_by(|one, other| one.name == other.name) {
        let mut family = Family::default();
        for series in same_name {
            let labels = series.labels.iter().cloned().map(|(name, value)| Label { name, value });
            let mut metric = Metric { labels: labels.collect(), ..Metric::default() };
            family.name.clone_from(&series.name);
            family.kind = match &series.value {
                Value::Counter(value) => {
                    metric.counter = Some(Number { value: *value });
                    COUNTER
                }
                Value::Gauge(value) => {
                    metric.gauge = Some(Number { value: *value });
                    GAUGE
                }
                Value::Histogram(values) => {
                    metric.histogram = Some(convert_histogram(values));
                    HISTOGRAM
                }
            };
            family.metrics.push(metric);
        }
        family.help = find_help(&family.name);
        bytes.extend(family.encode_length_delimited_to_vec());
    }
    bytes
}

fn convert_histogram(values: &Distribution) -> Histogram {
    let mut spans = Vec::<Span>::new();
    let mut deltas = Vec::new();
    let mut next_index = 0;
    let mut last_count = 0;
    for (&index, &count) in &values.native {
        match spans.last_mut() {
            Some(span) if index == next_index => span.length += 1,
            Some(_) | None => spans.push(Span { offset: index - next_index, length: 1 }),
        }
        deltas.push(count.cast_signed() - last_count);
        next_index = index + 1;
        last_count = count.cast_signed();
    }
    let to_bucket = |(upper_bound, cumulative_count)| Bucket { cumulative_count, upper_bound };
    Histogram {
        count: values.count,
        sum: values.sum,
        classic: values.list_cumulative().map(to_bucket).collect(),
        schema: SCHEMA,
        zero_threshold: ZERO_THRESHOLD,
        zeros: values.zeros,
        spans,
        deltas,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_skip_empty_buckets_and_counts_are_differences() {
        let mut values = Distribution::new("x_seconds");
        [0.5, 1.0, 1.0, 1.0, 1.05].into_iter().for_each(|value| values.record(value));
        let histogram = convert_histogram(&values);
        let spans: Vec<_> = histogram.spans.iter().map(|span| (span.offset, span.length)).collect();
        assert_eq!(spans, [(-8, 1), (7, 2)]);
        assert_eq!(histogram.deltas, [1, 2, -2]);
    }
}
