//! The history of a cluster's timelines: where each one ended and the next one began.
//!
//! What lives here: reading it from the server, and whether a place of one timeline lies on the way
//! to another. What does not: who asks (`mirror/adopt.rs`).
//! Invariant: a place counts as shared only if all of the log up to it is the same on both sides.

use postrider_core::{Error, Result};
use postrider_postgres_replication::{Lsn, Walsender};
use postrider_postgres_session::log::WalPosition;

use crate::shared::Wal;

/// Where a timeline ended, because the next one in the list branched off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Branch {
    pub(crate) timeline: u32,
    pub(crate) end: Lsn,
}

/// All timelines before one, the oldest first.
pub(crate) type History = Vec<Branch>;

/// Reads a history file: `1<tab>0/3000158<tab>reason` a line.
///
/// # Errors
/// `Corrupt` for a line that is none.
pub(crate) fn parse(text: &str) -> Result<History> {
    let lines =
        text.lines().map(str::trim).filter(|line| !(line.is_empty() || line.starts_with('#')));
    let branch = |line: &str| {
        let mut parts = line.split_whitespace();
        let timeline = parts.next().and_then(|number| number.parse().ok());
        let end = parts.next().map(Lsn::parse).transpose()?;
        let both = timeline.zip(end).map(|(timeline, end)| Branch { timeline, end });
        both.ok_or_else(|| Error::corrupt("the server's timeline history can't be read"))
    };
    lines.map(branch).collect()
}

/// The history of a timeline, from the server. The first one has none, and no file either.
///
/// # Errors
/// The server's: 58P01 where it has no file of that timeline.
pub(crate) async fn read(wal: &Wal, timeline: u32) -> Result<History> {
    if timeline <= 1 {
        return Ok(History::new());
    }
    let mut walsender = Walsender::connect(wal.store.connections().hosts()).await?;
    let rows = walsender.query(&format!("TIMELINE_HISTORY {timeline}")).await?;
    let content = rows.first().and_then(|fields| fields.get(1)).and_then(Option::as_deref);
    parse(content.ok_or_else(|| Error::corrupt("the server returned no timeline history"))?)
}

/// How an earlier position relates to the current timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TimelineRelation {
    /// On the same timeline: all before is the same, unless an older copy of the files went on
    /// under the same number, which its history does not tell.
    SameTimeline,
    /// On one before, below the point at which the next one branched off.
    Shared,
    /// Not on the way; why.
    Diverged(String),
}

/// Compares a place and the history of its own timeline with the present timeline and its history.
pub(crate) fn compare_timelines(
    checkpoint: &WalPosition,
    past: &[Branch],
    now: u32,
    present: &[Branch],
) -> TimelineRelation {
    let own = checkpoint.timeline;
    if own == now {
        return if past == present {
            TimelineRelation::SameTimeline
        } else {
            TimelineRelation::Diverged(format!(
                "timeline {now} has a different history in the mirror and in the database"
            ))
        };
    }
    let Some(at) = present.iter().position(|branch| branch.timeline == own) else {
        return TimelineRelation::Diverged(format!(
            "timeline {own} is not in the history of timeline {now}"
        ));
    };
    if present[..at] != *past {
        return TimelineRelation::Diverged(format!(
            "timeline {own} has a different history in the mirror and in the database"
        ));
    }
    // A commit record that begins at the end itself was never replayed: of its transaction nothing
    // may count.
    let end = present[at].end;
    if checkpoint.key() <= (end, 0) {
        return TimelineRelation::Shared;
    }
    TimelineRelation::Diverged(format!(
        "timeline {own} ended at {end}, before the mirror's position"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(timeline: u32, lsn: u64, ordinal: u32) -> WalPosition {
        WalPosition { system: 7, timeline, lsn: Lsn(lsn), ordinal }
    }

    #[test]
    fn a_history_file_is_read() {
        let text = "1\t0/3000158\tno recovery target specified\n\n# a word\n2\t1/10\tbefore x\n";
        let branch = |timeline, end| Branch { timeline, end: Lsn(end) };
        assert_eq!(parse(text).unwrap(), [branch(1, 0x300_0158), branch(2, 0x1_0000_0010)]);
        assert_eq!(parse("").unwrap(), []);
        for text in ["1", "x\t0/1", "1\t0-1"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_what_lies_below_the_branch_is_shared() {
        let branch = |timeline, end| Branch { timeline, end: Lsn(end) };
        let history = [branch(1, 100), branch(2, 200)];
        let way = |at, past: &[Branch]| compare_timelines(&at, past, 3, &history);
        assert_eq!(way(position(1, 96, 7), &[]), TimelineRelation::Shared);
        assert_eq!(way(position(1, 100, 0), &[]), TimelineRelation::Shared);
        assert!(
            matches!(way(position(1, 100, 1), &[]), TimelineRelation::Diverged(_)),
            "its record is not there"
        );
        assert!(matches!(way(position(1, 101, 0), &[]), TimelineRelation::Diverged(_)));
        assert_eq!(way(position(2, 150, 1), &history[..1]), TimelineRelation::Shared);
        assert!(matches!(way(position(2, 250, 0), &history[..1]), TimelineRelation::Diverged(_)));
        assert!(
            matches!(way(position(2, 150, 1), &[branch(1, 90)]), TimelineRelation::Diverged(_)),
            "another 2"
        );
        assert_eq!(way(position(3, 900, 1), &history), TimelineRelation::SameTimeline);
        assert!(
            matches!(way(position(3, 900, 1), &history[..1]), TimelineRelation::Diverged(_)),
            "another 3"
        );
        assert!(
            matches!(way(position(4, 150, 1), &history), TimelineRelation::Diverged(_)),
            "of the future"
        );
    }
}
