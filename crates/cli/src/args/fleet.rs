//! The flags of the commands that work on the database of every route or fleet member.

use std::time::Duration;

use clap::Args;
use postrider_settings::units::parse_duration;

pub(super) const HEADING: &str = "With several routes or a fleet";
const PARALLEL: u16 = 8;

/// The concurrency and the timeout of a command that works on several databases.
#[derive(Debug, Args)]
pub(crate) struct VisitArgs {
    /// Work on this many databases of each server at once, within the limits on connections
    #[arg(
        long,
        help_heading = HEADING,
        value_name = "N",
        default_value_t = PARALLEL,
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    pub(crate) parallel: u16,
    /// Give up on a database after this long (default: status 30s, init 10m, verify and replay 1h,
    /// others 2m)
    #[arg(long, help_heading = HEADING, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) timeout: Option<Duration>,
}

/// The flags that select several routes or members.
#[derive(Debug, Args)]
pub(crate) struct SelectionArgs {
    /// Work on every route or member
    #[arg(long, help_heading = HEADING)]
    pub(crate) all_members: bool,
    /// Work on the members with this label; if you give several, a member must have them all
    #[arg(
        long = "label",
        help_heading = HEADING,
        value_name = "NAME=VALUE",
        value_parser = parse_label,
        conflicts_with = "all_members"
    )]
    pub(crate) labels: Vec<(String, String)>,
    #[command(flatten)]
    pub(crate) visit: VisitArgs,
}

impl SelectionArgs {
    /// Selects every route or member, for a command that does not have these flags.
    pub(crate) fn select_all(timeout: Option<Duration>) -> Self {
        let visit = VisitArgs { parallel: PARALLEL, timeout };
        Self { all_members: true, labels: Vec::new(), visit }
    }

    /// Returns whether the user has asked for several routes or members.
    pub(crate) fn is_given(&self) -> bool {
        self.all_members || !self.labels.is_empty()
    }
}

/// Refuses an empty name or value, which is usually a script's unset variable.
fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=').map(|(name, value)| (name.trim(), value.trim())) {
        Some((name, value)) if !name.is_empty() && !value.is_empty() => {
            Ok((name.to_owned(), value.to_owned()))
        }
        _ => Err("write a label as NAME=VALUE, such as region=eu".to_owned()),
    }
}
