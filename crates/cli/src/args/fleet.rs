//! The flags of the commands that work on the database of every route or fleet member.

use std::time::Duration;

use clap::Args;
use postrider_settings::units::parse_duration;

pub(super) const HEADING: &str = "With several routes or a fleet";

/// The concurrency and the timeout of a command that works on several databases.
#[derive(Debug, Args)]
pub(crate) struct VisitArgs {
    /// Work on this many databases of each server at once, within the limits on connections
    #[arg(
        long,
        help_heading = HEADING,
        value_name = "N",
        default_value_t = 8,
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    pub(crate) parallel: u16,
    /// Give up on a database after this long (default: init 10m, doctor 2m, status 30s)
    #[arg(long, help_heading = HEADING, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) timeout: Option<Duration>,
}
