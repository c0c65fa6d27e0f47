//! The recorder behind the `metrics` macros.
//!
//! Invariant: the list of series is locked only to find or copy them, never during I/O.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use metrics::atomics::AtomicU64;
use metrics::{
    Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};

use crate::distribution::Distribution;

/// The names and values of a series' labels.
type Labels = Vec<(String, String)>;
type Cells = BTreeMap<(String, Labels), Cell>;
type Collector = Arc<dyn Fn() + Send + Sync>;

/// All series of a process. Clones share them.
#[derive(Clone, Default)]
pub struct Metrics {
    cells: Arc<Mutex<Cells>>,
    collectors: Arc<Mutex<Vec<Collector>>>,
}

#[derive(Clone)]
enum Cell {
    Counter(Arc<AtomicU64>),
    /// Holds the bits of a float.
    Gauge(Arc<AtomicU64>),
    Histogram(Arc<SharedDistribution>),
}

struct SharedDistribution(Mutex<Distribution>);

/// One series at one moment.
pub struct Series {
    /// The metric's name.
    pub name: String,
    /// The names and values of the series' labels.
    pub labels: Labels,
    /// The series' value.
    pub value: Value,
}

/// The value of a series.
pub enum Value {
    /// A count that only grows.
    Counter(f64),
    /// A value that can rise and fall.
    Gauge(f64),
    /// Values in buckets.
    Histogram(Distribution),
}

impl Metrics {
    /// Registers `collect` to run in each call of [`Self::list_series`]. The series that it records
    /// appear in that call's result only.
    pub fn add_collector(&self, collect: impl Fn() + Send + Sync + 'static) {
        self.collectors.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::new(collect));
    }

    fn copy_cells(&self) -> Cells {
        self.cells.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns every series, ordered by name.
    #[expect(clippy::cast_precision_loss, reason = "a counter above 2^53 may be off by one")]
    pub fn list_series(&self) -> Vec<Series> {
        let collected = Self::default();
        let collectors = self.collectors.lock().unwrap_or_else(PoisonError::into_inner).clone();
        metrics::with_local_recorder(&collected, || collectors.iter().for_each(|one| one()));
        let mut cells = self.copy_cells();
        cells.extend(collected.copy_cells());
        let read = |((name, labels), cell)| {
            let value = match cell {
                Cell::Counter(count) => Value::Counter(count.load(Ordering::Relaxed) as f64),
                Cell::Gauge(bits) => Value::Gauge(f64::from_bits(bits.load(Ordering::Relaxed))),
                Cell::Histogram(shared) => Value::Histogram(
                    shared.0.lock().unwrap_or_else(PoisonError::into_inner).clone(),
                ),
            };
            Series { name, labels, value }
        };
        cells.into_iter().map(read).collect()
    }

    fn find_or_add(&self, key: &Key, create: &dyn Fn() -> Cell) -> Cell {
        let labels = key.labels().map(|label| (label.key().to_owned(), label.value().to_owned()));
        let key = (key.name().to_owned(), labels.collect());
        let mut cells = self.cells.lock().unwrap_or_else(PoisonError::into_inner);
        cells.entry(key).or_insert_with(create).clone()
    }
}

impl HistogramFn for SharedDistribution {
    fn record(&self, value: f64) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).record(value);
    }
}

impl Recorder for Metrics {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match self.find_or_add(key, &|| Cell::Counter(Arc::default())) {
            Cell::Counter(count) => Counter::from_arc(count),
            Cell::Gauge(_) | Cell::Histogram(_) => Counter::noop(),
        }
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        match self.find_or_add(key, &|| Cell::Gauge(Arc::default())) {
            Cell::Gauge(bits) => Gauge::from_arc(bits),
            Cell::Counter(_) | Cell::Histogram(_) => Gauge::noop(),
        }
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        let create = || Arc::new(SharedDistribution(Mutex::new(Distribution::new(key.name()))));
        match self.find_or_add(key, &|| Cell::Histogram(create())) {
            Cell::Histogram(shared) => Histogram::from_arc(shared),
            Cell::Counter(_) | Cell::Gauge(_) => Histogram::noop(),
        }
    }
}
