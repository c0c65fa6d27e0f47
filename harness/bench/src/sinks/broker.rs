//! What the benchmark of sinks needs from each broker.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use async_trait::async_trait;
use postrider_core::{Event, Sink};

use crate::fixtures::{as_f64, per_second, read_cpu_time};

/// Events of the baseline whose confirmations are waited for at a time: more changes nothing.
pub(super) const PIPELINED: usize = 1_000;

/// How a server is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StorageMode {
    /// As its guide says: what is confirmed outlives the server's sudden end.
    Durable,
    /// With everything in memory, so that nothing but messages takes time.
    Memory,
}

/// What is measured of one broker.
#[async_trait]
pub(super) trait Broker: Send + Sync {
    /// Where a proxy that counts round trips connects to; `None` if they are not counted.
    fn address(&self) -> Option<SocketAddr>;

    /// Makes an empty stream or queue.
    async fn make(&self, name: &str) -> Result<()>;

    /// Builds a sink that sends to it, directly or through the proxy at this port.
    fn build_sink(&self, name: &str, proxy: Option<u16>) -> Result<Arc<dyn Sink>>;

    /// Makes the messages of the events, then sends them in a tight pipelined loop; what the
    /// sending cost.
    async fn send(&self, name: &str, events: &[Event]) -> Result<Cost>;

    /// Deletes the destination, and returns how many messages it held.
    async fn end(&self, name: &str) -> Result<u64>;

    /// Returns the processor time of a server that runs inside this process.
    fn read_cpu_in_process(&self) -> Result<Duration> {
        Ok(Duration::ZERO)
    }

    /// Returns a line of its log that shows that it was in trouble.
    fn find_alarm(&self) -> Option<String> {
        None
    }
}

/// What sending costs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cost {
    pub took: Duration,
    /// The processors' time of this process, which the server is not part of.
    pub cpu: Duration,
}

impl Cost {
    pub(super) fn rate(self, events: u64) -> f64 {
        per_second(events, self.took)
    }

    /// Returns the CPU time per event in microseconds.
    pub(super) fn cpu_per_event(self, events: u64) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / as_f64(events)
    }
}

/// Returns the first line of a log that contains one of these texts.
pub(super) fn find_line(log: &str, texts: &[&str]) -> Option<String> {
    log.lines().find(|line| texts.iter().any(|text| line.contains(text))).map(str::to_owned)
}

/// Measures the time and the CPU time of `work`.
pub(super) async fn measure_cost(work: impl Future<Output = Result<()>>) -> Result<Cost> {
    let began = Instant::now();
    let before = read_cpu_time();
    work.await?;
    Ok(Cost { took: began.elapsed(), cpu: read_cpu_time().saturating_sub(before) })
}
