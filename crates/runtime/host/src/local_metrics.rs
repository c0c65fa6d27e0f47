//! Keeps the gauges and totals of one run of a route apart from those of the process.
//!
//! A relay sets absolute values. In the process's recorder, members would overwrite each other's
//! values, and each wake would reset the totals. Pipelines run in their own tasks and only
//! increment, so they use the process's recorder directly.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use metrics::atomics::AtomicU64;
use metrics::{
    Counter, Gauge, Histogram, Key, KeyName, Label, Metadata, Recorder, SharedString, Unit,
};
use postrider_core::lock;

/// A metric's name and labels.
pub(crate) type Series = (String, Vec<Label>);

struct Cell {
    /// The process's series that this value is merged into.
    series: Arc<Series>,
    value: Arc<AtomicU64>,
    /// A counter's value at the last flush; `None` for a gauge.
    flushed: Option<u64>,
}

pub(crate) struct LocalMetrics {
    /// Series that differ only in these labels are merged into one series.
    dropped_labels: &'static [&'static str],
    /// The values, by the hash of their metric's key.
    cells: Mutex<BTreeMap<u64, Cell>>,
}

impl LocalMetrics {
    pub(crate) fn new(dropped_labels: &'static [&'static str]) -> Arc<Self> {
        Arc::new(Self { dropped_labels, cells: Mutex::default() })
    }

    /// Adds each counter's increase since the last call to the process's counter, and returns the
    /// gauges.
    pub(crate) fn flush(&self) -> Vec<(Arc<Series>, f64)> {
        let mut gauges = Vec::new();
        for Cell { series, value, flushed } in lock(&self.cells).values_mut() {
            let value = value.load(Ordering::Relaxed);
            if let Some(flushed) = flushed {
                let gain = value.saturating_sub(std::mem::replace(flushed, value));
                metrics::counter!(series.0.clone(), series.1.iter()).increment(gain);
            } else {
                gauges.push((Arc::clone(series), f64::from_bits(value)));
            }
        }
        gauges
    }

    fn register(&self, key: &Key, flushed: Option<u64>) -> Arc<AtomicU64> {
        let create = || {
            let labels = key.labels().filter(|label| !self.dropped_labels.contains(&label.key()));
            let series = Arc::new((key.name().to_owned(), labels.cloned().collect()));
            Cell { series, value: Arc::default(), flushed }
        };
        Arc::clone(&lock(&self.cells).entry(key.get_hash()).or_insert_with(create).value)
    }
}

/// Makes `future` record into `local`. Tasks that it spawns are not affected.
pub(crate) fn capture<T: 'static>(
    local: Option<Arc<LocalMetrics>>,
    mut future: BoxFuture<'static, T>,
) -> BoxFuture<'static, T> {
    let Some(local) = local else { return future };
    Box::pin(std::future::poll_fn(move |context| {
        metrics::with_local_recorder(&*local, || future.poll_unpin(context))
    }))
}

impl Recorder for LocalMetrics {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.register(key, Some(0)))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.register(key, None))
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
