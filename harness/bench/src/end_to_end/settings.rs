//! What a setting costs: a given binary drains one backlog into Kafka with it and without it.
//!
//! Invariant: a run counts only if the topic has exactly one record for each event.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::binary::format_config;
use super::comparison::{Candidate, RelayProcess};
use super::destinations::{Destination, KafkaDestination};
use super::drain::{DrainResult, summarize};
use crate::figure::{Goal, Report, Samples, Size};
use crate::wal::backlog::Backlog;

pub(super) const HEADERS_FIGURE: &str = "three templated headers";
const HEADERS: &str = ", headers = { id = '{id}', kind = '{topic}.{type}', sent-at = '{time}' }";

/// The drains of one binary.
pub(crate) struct Drains<'a> {
    pub(crate) binary: &'a Path,
    pub(crate) place: &'a dyn Destination,
    pub(crate) events: u64,
    pub(crate) runs: usize,
}

impl Drains<'_> {
    /// Compares side 0 with the baselines, which are the sides from 1 on. Each goes first in turn.
    /// `configure` returns a side's configuration for a topic.
    pub(crate) async fn compare(
        &self,
        report: &mut Report,
        figure: &str,
        baselines: &[(&str, Option<Goal>)],
        configure: impl AsyncFn(usize, &str) -> Result<String>,
    ) -> Result<()> {
        if report.size() != Size::Smoke {
            self.drain("cold", &configure(0, "cold").await?).await?;
        }
        let sides = baselines.len() + 1;
        let mut all: Vec<Vec<DrainResult>> = vec![Vec::new(); sides];
        for run in 0..self.runs {
            for side in (run..run + sides).map(|turn| turn % sides) {
                let topic = format!("drain-{run}-{side}");
                all[side].push(self.drain(&topic, &configure(side, &topic).await?).await?);
            }
        }
        for ((baseline, goal), runs) in baselines.iter().zip(&all[1..]) {
            let pairs = Vec::from_iter(all[0].iter().zip(runs).map(|(a, b)| (a.rate, b.rate)));
            report.add_pairs(&format!("{figure} against {baseline}"), &pairs, "events/s", *goal);
        }
        let peaks = Samples(all[0].iter().map(|run| run.peak_mib).collect());
        let memory = format!("{figure}: resident memory");
        report.add_absolute(&memory, &peaks, "MiB", Some(Goal::AtMost(64.0)));
        Ok(())
    }

    async fn drain(&self, topic: &str, config: &str) -> Result<DrainResult> {
        let Self { binary, place, events, .. } = *self;
        place.make(topic).await?;
        let running = RelayProcess::spawn_binary(Candidate::Log, Command::new(binary), config)?;
        let looks = running.watch(place, topic, events).await?;
        let peak_mib = running.read_peak_mib()?;
        running.end()?;
        let messages = place.count_messages(topic).await?;
        ensure!(messages == events, "the broker has {messages} messages of {events} events");
        place.remove(topic).await?;
        summarize(&looks, events, peak_mib).context("the backlog is empty")
    }
}

pub(super) async fn measure_headers(
    report: &mut Report,
    backlog: &Backlog,
    binary: &Path,
    runs: usize,
) -> Result<()> {
    let place = KafkaDestination::start()?;
    let configure = async |side: usize, topic: &str| -> Result<String> {
        backlog.begin_again().await?;
        let slot = Some(backlog.ours.as_str());
        format_config(&backlog.database.url(), slot, &place, topic, [HEADERS, ""][side])
    };
    let drains = Drains { binary, place: &place, events: backlog.events, runs };
    drains.compare(report, HEADERS_FIGURE, &[("none", Some(Goal::AtLeast(0.95)))], configure).await
}
