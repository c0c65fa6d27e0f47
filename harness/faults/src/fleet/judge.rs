//! The verdict on each member, from its own database.
//!
//! Duplicates are judged coarsely: a lease that was not released excuses one repetition of that
//! member's earlier events. Sleeping, leaving the list and an orderly move excuse none.

use std::collections::{BTreeMap, HashSet};

use anyhow::Result;

use super::writer::Writer;
use crate::allowance::Incidents;
use crate::deliveries::{Deliveries, Delivery, DeliveryPosition, Mark};
use crate::fixture::{CommittedEvent, Coverage, Takeover};
use crate::routing::session::Session;
use crate::sinks::webhook::MISDIRECTED;
use crate::verdict::{self, Evaluation, SourceState};

type Counts = BTreeMap<&'static str, usize>;

pub(super) fn evaluate(writers: &[Writer], arrived: &Deliveries) -> Result<(Evaluation, Counts)> {
    let mut total = Evaluation { findings: arrived.unreadable.clone(), ..Evaluation::default() };
    let misdirected = arrived.unreadable.iter().filter(|text| text.starts_with(MISDIRECTED));
    let mut counts = Counts::from([(MISDIRECTED, misdirected.count())]);
    for writer in writers {
        let mut session = writer.address.connect()?;
        let mut own = Deliveries::default();
        let prefix = writer.prefix();
        let is_own = |one: &&Delivery| one.message.key.starts_with(&prefix);
        own.deliveries.extend(arrived.deliveries.iter().filter(is_own).cloned());
        let ids: HashSet<_> = own.deliveries.iter().map(Delivery::id).collect();
        own.withheld.extend(arrived.withheld.iter().filter(|id| ids.contains(id)));
        let takeovers = session.query("SELECT n FROM fault_takeover")?;
        *counts.entry("unreleased_leases").or_default() += takeovers.len();
        *counts.entry("appends_without_lease").or_default() +=
            session.query("SELECT n FROM fault_commit WHERE was_asleep")?.len();
        let takeovers = takeovers.iter().map(|last| describe_takeover(writer, &own, *last));
        let incidents = Incidents { takeovers: takeovers.collect(), ..Incidents::default() };
        let mut judged = verdict::evaluate(&read_state(writer, &mut session)?, &own, &incidents);
        judged.findings.iter_mut().for_each(|text| *text = format!("m{}: {text}", writer.member));
        total.add(judged, None);
    }
    // These have the key of no member.
    total.verdict.phantom += arrived.deliveries.len() as u64 - total.verdict.delivered;
    Ok((total, counts))
}

pub(super) fn read_state(writer: &Writer, session: &mut Session) -> Result<SourceState> {
    let numbers = session.query("SELECT n FROM fault_commit")?;
    let drafts = writer.list_drafts(|one| numbers.contains(&one.number));
    let committed = drafts.iter().map(|draft| CommittedEvent {
        message: draft.message.clone(),
        partition: String::new(),
        place: 0,
    });
    let published = session.query("SELECT published FROM postrider.checkpoint")?.iter().sum();
    Ok(SourceState { committed: committed.collect(), published, ..SourceState::default() })
}

/// Places a take-over behind the deliveries of the transactions up to `last`.
fn describe_takeover(writer: &Writer, arrived: &Deliveries, last: i64) -> (Takeover, Mark) {
    let earlier = writer.list_drafts(|one| one.number <= last);
    let earlier: HashSet<_> = earlier.iter().map(|draft| draft.message.id).collect();
    let ends = arrived.deliveries.iter().filter_map(|one| match one.place {
        DeliveryPosition::Request { begun, .. } if earlier.contains(&one.id()) => Some(begun + 1),
        _ => None,
    });
    let takeover = Takeover {
        number: last,
        partition: String::new(),
        old_holder: String::new(),
        released: false,
        covered: Coverage::Events(HashSet::new()),
        letters: HashSet::new(),
    };
    (takeover, Mark::Count(ends.max().unwrap_or_default()))
}
