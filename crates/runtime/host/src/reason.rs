//! Why events do not flow, in the words that every surface shows.
//!
//! Invariant: one cause gives one reason, however many relays meet it. A reason advises a skip only
//! if it names the event, and never in an outage.

use postrider_core::{Code, ConsumerName, Notice, codes};
use postrider_relay::StuckEvent;

/// One reason why events do not flow, for all the partitions that it concerns.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Reason {
    /// The effect on the relay, such as `relay.halted`.
    pub effect: &'static Code,
    /// The code of the cause. It equals `effect` if the cause has no code.
    pub code: &'static Code,
    /// The sink that fails. `None` if the database fails.
    pub sink: Option<ConsumerName>,
    /// Whether the failure has lasted so long that the route is not ready.
    pub is_unready: bool,
    /// What is wrong. For a sink, the text also has the sink's hosts, the failure's start and the
    /// number of waiting events.
    pub text: String,
    /// The relays that have the fault.
    pub relays: Vec<String>,
    /// The events that are the likely cause. The text names the first.
    pub stuck: Vec<StuckEvent>,
    /// The command that gives the first of those events up.
    pub(crate) skip: Option<String>,
}

impl From<Notice> for Reason {
    fn from(notice: Notice) -> Self {
        Self::new(codes::RELAY_READY, notice.code.unwrap_or(codes::SOURCE_OPEN), notice.into())
    }
}

impl Reason {
    /// Returns a reason that concerns no sink, and makes its relay not ready.
    pub(crate) fn new(effect: &'static Code, code: &'static Code, text: String) -> Self {
        let (relays, stuck, skip) = Default::default();
        Self { effect, code, sink: None, is_unready: true, text, relays, stuck, skip }
    }

    /// Names the events that hold the sink up. `selection` is the flag for the route or member.
    pub(crate) fn with_stuck(mut self, stuck: Vec<StuckEvent>, selection: &str) -> Self {
        let (Some(sink), Some(first)) = (&self.sink, stuck.first()) else { return self };
        let StuckEvent { id, key, partition, position, .. } = first;
        let event = id.map_or("an event".to_owned(), |id| format!("event {id}"));
        self.text = format!("{event} of key {:?} keeps failing: {}", key.as_str(), self.text);
        if stuck.len() > 1 {
            self.text += &format!("; events in {} partitions fail like this", stuck.len());
        }
        self.skip = Some(format!(
            "postrider skip --sink {} --partition {} --position {position} --reason stuck\
             {selection}",
            quote_word(sink.as_str()),
            quote_word(partition.as_str()),
        ));
        Self { stuck, ..self }
    }

    /// Returns whether the fault has lasted too long to be a hiccup.
    pub(crate) fn is_lasting(&self) -> bool {
        self.is_unready || self.is_side_fault() || self.is_of_event()
    }

    /// Returns whether events flow all the same, and the fault's effect has the remedy.
    pub(crate) fn is_side_fault(&self) -> bool {
        [codes::RETENTION_STALLED, codes::RETENTION_BEHIND, codes::RELAY_LEASES]
            .contains(&self.effect)
    }

    /// Returns whether one event is at fault, and its sink confirms others.
    pub fn is_of_event(&self) -> bool {
        self.effect == codes::EVENT_STUCK
    }

    /// Returns whether `code` explains the fault, and has its remedy.
    pub fn is_explained(&self) -> bool {
        self.code != self.effect || self.is_side_fault()
    }

    /// Returns what to do about the fault.
    pub fn describe_remedy(&self) -> String {
        let cure = if self.is_explained() { self.code.remedy } else { "correct the cause" };
        if let Some(skip) = &self.skip {
            format!("{cure}; if only this event is at fault, you can give it up with {skip}")
        } else if self.effect == codes::RELAY_HALTED {
            format!("{cure}; then pause and resume the sink to restart it")
        } else if self.effect == codes::RETENTION_BEHIND {
            cure.to_owned()
        } else {
            format!("{cure}; the relay retries by itself")
        }
    }

    pub(crate) fn to_notice(&self) -> Notice {
        self.code.notice(&self.text).with_remedy(self.describe_remedy())
    }

    fn is_of_same_sink(&self, other: &Self) -> bool {
        self.sink == other.sink && !self.is_of_event() && !other.is_of_event()
    }
}

/// Keeps one reason for each cause, in the words of the first relay that has it.
pub(crate) fn merge_reasons(reasons: Vec<Reason>) -> Vec<Reason> {
    let mut merged: Vec<Reason> = Vec::new();
    for mut reason in reasons {
        // An event that fails alone on its relay is no suspect if the sink fails elsewhere too.
        for other in &mut merged {
            if other.is_of_same_sink(&reason) {
                other.skip = None;
                reason.skip = None;
            }
        }
        // An unreachable database makes leases, reads and checkpoints fail, all with one cause.
        let is_same = |it: &&mut Reason| it.is_of_same_sink(&reason) && it.code == reason.code;
        let Some(first) = merged.iter_mut().find(is_same) else {
            merged.push(reason);
            continue;
        };
        first.is_unready |= reason.is_unready;
        first.stuck.extend(reason.stuck);
        for relay in reason.relays {
            if !first.relays.contains(&relay) {
                first.text += &format!("; the same on relay {relay}");
                first.relays.push(relay);
            }
        }
    }
    merged
}

/// Quotes a name for a POSIX shell, unless it needs no quotes.
pub(crate) fn quote_word(word: &str) -> String {
    let is_plain = word.chars().all(|c| c.is_alphanumeric() || "-_./:".contains(c));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}

#[cfg(test)]
mod tests {
    use postrider_core::{Key, PartitionId, Position};

    use super::*;

    fn build(relay: &str, effect: &'static Code, is_named: bool) -> Reason {
        let event = StuckEvent {
            id: None,
            key: Key::new("order-7").unwrap(),
            partition: PartitionId::numbered(3, 8),
            position: Position::START,
            status: None,
        };
        let sink = ConsumerName::new("Bob's hook").ok();
        let reason = Reason::new(effect, codes::NET_CONNECT, format!("on relay {relay}"));
        let reason = Reason { sink, relays: vec![relay.to_owned()], ..reason };
        reason.with_stuck(Vec::from_iter(is_named.then_some(event)), " --route eu")
    }

    #[test]
    fn a_stuck_event_comes_with_a_command_that_a_shell_can_run() {
        let text = build("a", codes::EVENT_STUCK, true).to_notice();
        assert!(text.starts_with("an event of key \"order-7\" keeps failing"), "{text}");
        assert!(text.contains(r"skip --sink 'Bob'\''s hook' --partition 3/8"), "{text}");
        assert!(text.ends_with("--reason stuck --route eu"), "{text}");
    }

    #[test]
    fn an_outage_on_two_relays_is_one_reason_that_advises_no_skip() {
        let both = vec![build("a", codes::RELAY_READY, true), build("b", codes::RELAY_READY, true)];
        let [one] = &merge_reasons(both)[..] else { panic!("one reason") };
        assert_eq!(one.relays, ["a", "b"]);
        assert!(one.text.ends_with("on relay a; the same on relay b"), "{}", one.text);
        assert!(!one.describe_remedy().contains("skip"));
    }

    #[test]
    fn two_events_that_are_at_fault_keep_a_command_each() {
        let both = vec![build("a", codes::EVENT_STUCK, true), build("b", codes::EVENT_STUCK, true)];
        let merged = merge_reasons(both);
        assert_eq!(merged.iter().filter(|one| one.describe_remedy().contains("skip")).count(), 2);
    }
}
