//! How a kind of source describes itself.

use std::fmt;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, bail};

use crate::driver::ScheduleOutcome;
use crate::fixture::Fixture;
use crate::play::{self, RunContext};
use crate::schedule::{Schedule, SinkProfile};
use crate::sinks::{SinkKind, jsonl, webhook};

/// A value of `--source`.
pub type SourceKind = &'static dyn Source;

/// What the fault runner needs from each source.
pub trait Source: Sync {
    /// Returns its properties.
    fn profile(&self) -> SourceProfile;

    /// Returns the plan of schedule `index` of the run with `seed`, with at least so many `events`.
    fn derive(&self, seed: u64, index: u64, sink: SinkProfile, events: Option<u64>) -> Schedule;

    /// Makes a schedule's database, if the source uses the shared runner.
    fn create_fixture(&self, _schedule: &Schedule, _context: &RunContext<'_>) -> Result<Fixture> {
        bail!("these schedules are for an outbox in SQL, not for {}", self.profile().name)
    }

    /// Plays a schedule. It fails when the machine refuses, never for what the relay does.
    fn run_schedule(
        &self,
        schedule: &Schedule,
        context: &RunContext<'_>,
    ) -> Result<ScheduleOutcome> {
        play::run_schedule(schedule, context, self.create_fixture(schedule, context)?)
    }

    /// Measures and prints how fast another relay takes over.
    fn measure_takeovers(&self, _binary: &Path, _rounds: usize, _json: bool) -> Result<ExitCode> {
        bail!("take-overs are measured with --source sqlite or cosmos, not {}", self.profile().name)
    }
}

/// The properties of a kind of source.
pub struct SourceProfile {
    /// Its value of `--source`; but for `mariadb` and `fleet`, also its `kind` in a configuration.
    pub name: &'static str,
    /// Its line in `--help`.
    pub about: &'static str,
    /// Schedules in a row after which every theme has come up.
    pub themes: u64,
    /// The sinks of a run without `--sink`.
    pub sinks: &'static [SinkKind],
    /// Whether it takes `--events`.
    pub can_count_events: bool,
    /// Whether it takes `--control`.
    pub can_be_controlled: bool,
    /// Whether a replica of tables judges it. Then it takes `--large`, and no other sink.
    pub has_replica: bool,
    /// Its schedules in the smoke test, unless they are spread evenly over the themes.
    pub smoke: Option<&'static [u64]>,
    /// Those with the feed over HTTP. All sources together have each protocol, and restores.
    pub smoke_of_feed: &'static [u64],
}

impl SourceProfile {
    /// Returns the profile of an outbox that uses the shared runner.
    pub(super) fn new(name: &'static str, about: &'static str, themes: u64) -> Self {
        Self {
            name,
            about,
            themes,
            sinks: &[webhook::KIND, jsonl::KIND],
            can_count_events: false,
            can_be_controlled: true,
            has_replica: false,
            smoke: None,
            smoke_of_feed: &[],
        }
    }
}

impl PartialEq for dyn Source {
    fn eq(&self, other: &Self) -> bool {
        self.profile().name == other.profile().name
    }
}

impl fmt::Display for dyn Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.profile().name)
    }
}
