//! Prometheus' text format.
//!
//! Invariant: no label value can end its line or its quotes.

use std::fmt::{Display, Write as _};

use postrider_recorder::{Series, Value};

use super::help::find_help;

pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Encodes series that are ordered by name.
pub(crate) fn encode(all: &[Series]) -> String {
    let mut text = String::new();
    let mut last_name = "";
    for series in all {
        if series.name != last_name {
            last_name = &series.name;
            let kind = match series.value {
                Value::Counter(_) => "counter",
                Value::Gauge(_) => "gauge",
                Value::Histogram(_) => "histogram",
            };
            if let Some(help) = find_help(last_name) {
                let _ = writeln!(text, "# HELP {last_name} {}", help.replace('\\', "\\\\"));
            }
            let _ = writeln!(text, "# TYPE {last_name} {kind}");
        }
        let mut add = |suffix: &str, bound: Option<&dyn Display>, value: &dyn Display| {
            let _ = writeln!(text, "{last_name}{suffix}{} {value}", format_labels(series, bound));
        };
        match &series.value {
            Value::Counter(value) | Value::Gauge(value) => add("", None, value),
            Value::Histogram(values) => {
                for (bound, count) in values.list_cumulative() {
                    add("_bucket", Some(&bound), &count);
                }
                add("_bucket", Some(&"+Inf"), &values.count);
                add("_sum", None, &values.sum);
                add("_count", None, &values.count);
            }
        }
    }
    text
}

fn format_labels(series: &Series, bound: Option<&dyn Display>) -> String {
    let escape = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let own = series.labels.iter().map(|(name, value)| format!("{name}=\"{}\"", escape(value)));
    let all: Vec<String> = own.chain(bound.map(|bound| format!("le=\"{bound}\""))).collect();
    if all.is_empty() { String::new() } else { format!("{{{}}}", all.join(",")) }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use postrider_recorder::{Distribution, Metrics};

    use super::*;

    #[test]
    fn the_lines_are_those_of_an_independent_exporter() {
        let record = || {
            metrics::counter!("a_total", "sink" => "x", "kind" => "y").increment(2);
            metrics::counter!("a_total", "sink" => "a\"} 1\nb\\c", "kind" => "y").absolute(7);
            metrics::gauge!("b").set(f64::NAN);
            metrics::describe_gauge!("postrider_partitions", "partitions that need a relay");
            metrics::gauge!("postrider_partitions").set(1.0);
            metrics::describe_counter!("postrider_publish_calls_total", "calls to the sink");
            metrics::counter!("postrider_publish_calls_total", "sink" => "x").increment(1);
            metrics::gauge!("c").set(0.25);
            for value in [0.0, 0.5, 0.75, 4_000.0] {
                metrics::histogram!("d_seconds", "sink" => "x").record(value);
            }
        };
        let builder = PrometheusBuilder::new().set_buckets(Distribution::new("d_seconds").bounds);
        let ours = Metrics::default();
        let theirs = builder.expect("buckets").build_recorder();
        metrics::with_local_recorder(&ours, record);
        metrics::with_local_recorder(&theirs, record);
        let [ours, theirs] = [encode(&ours.list_series()), theirs.handle().render()].map(|text| {
            let lines = text.lines().filter(|line| !line.is_empty());
            lines.map(str::to_owned).collect::<std::collections::BTreeSet<_>>()
        });
        assert_eq!(ours, theirs);
    }
}
