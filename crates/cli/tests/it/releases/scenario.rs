//! Fills a store with one of everything that a release keeps.

use serde_json::{Value, json};

use super::build::{ask, run, start, stop};
use super::receiver::Receiver;
use super::source::{Event, KEYS, LATER, Source};
use crate::harness::{Home, eventually};

const ACCEPTED: &[&str] = KEYS.split_at(4).0;
const REFUSED: &[&str] = KEYS.split_at(4).1;

/// Writes the configuration, and runs `init`. Retention is off, because the frozen events grow old.
pub(super) fn initialise(home: &Home, source: &dyn Source, receiver: &Receiver) {
    let rest = "[admin]\nlisten = 'off'\n[relay]\nretention = 'off'\n";
    source.configure(home, &format!("{rest}{}", receiver.format_sink("billing")));
    run(home, "init").expect(0);
}

/// Leaves delivered and pending events, two raises, dead letters in every state, an event for
/// later, and two pauses. Returns the events that a relay has yet to deliver.
pub(super) fn fill(home: &Home, source: &dyn Source) -> Vec<Event> {
    let receiver = Receiver::start(REFUSED);
    initialise(home, source, &receiver);
    let refused: [&[&str]; 5] =
        [&["dropped"], &["skipped"], &["parked"; 3], &["parked"], &["parked"]];
    let events: [_; 5] =
        std::array::from_fn(|at| Event::list(10 * (at + 1), &[ACCEPTED, refused[at]].concat()));
    let deliver = |step: usize, letters: usize| {
        let relay = start(home, "run");
        wait_for_start(home, source);
        source.append(&events[step]);
        eventually("the events arrive or are parked", || {
            let has_arrived = receiver.list_accepted().len() == ACCEPTED.len() * (step + 1);
            (has_arrived && ask(home, "dead-letters list").len() == letters).then_some(())
        });
        stop(relay);
    };
    deliver(0, 1);
    ask(home, "dead-letters drop --all --yes");
    deliver(1, 1);
    ask(home, "dead-letters skip --all --yes");
    source.raise_partitions(4);
    deliver(2, 4);
    source.append(&events[3]);
    source.raise_partitions(8);
    source.append(&events[4]);
    let has_later = source.append_later();
    ask(home, "pause --sink billing --reason maintenance");
    ask(home, "pause --key bytes");

    let letters = events[1..3].concat().into_iter().filter(|event| REFUSED.contains(&event.key));
    // A change that is still in the log is in no dump.
    let pending = if source.reads_changes() { Vec::new() } else { events[3..].concat() };
    letters.chain(pending).chain(has_later.then_some(LATER)).collect()
}

/// Waits for the first snapshot of changes, which would otherwise merge the changes of a row.
fn wait_for_start(home: &Home, source: &dyn Source) {
    if source.reads_changes() {
        eventually("the first snapshot ends", || {
            let all = ask(home, "status").remove(0)["log"]["consumers"].take();
            let is_done = |one: &Value| one["snapshots"] == json!([]) && one["place"].is_string();
            all.as_array().filter(|all| !all.is_empty())?.iter().all(is_done).then_some(())
        });
    }
}
