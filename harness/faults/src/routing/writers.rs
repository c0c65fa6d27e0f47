//! Writers that append events for now and for later, and cancel some.
//!
//! Invariant: each writer has keys of its own, so its order is the order of those keys.

use std::time::{Duration, Instant};

use postrider_core::{Clock, EventId, Timestamp};
use postrider_relay::SystemClock;
use rand::RngExt;
use rand::rngs::StdRng;

use super::session::{Address, Session};
use super::transaction::{Cancellation, Draft, Transaction};

/// A writer goes on beyond its time until it has committed so many transactions, or gives up.
const MIN_COMMITS: usize = 80;
const GIVE_UP: Duration = Duration::from_secs(60);
/// Times are multiples of it, so that many events are due at once.
const STEP_MS: u64 = 100;

/// Writes for `length`, and returns every transaction that it tried. `writer` counts from 1.
pub(super) fn write(
    address: &Address,
    writer: i64,
    length: Duration,
    mut rng: StdRng,
) -> Vec<Transaction> {
    let begun = Instant::now();
    let mut tried = Vec::new();
    let mut commits = 0;
    let mut scheduled = Vec::new();
    let mut session: Option<Session> = None;
    for number in writer << 32.. {
        if begun.elapsed() > if commits < MIN_COMMITS { GIVE_UP } else { length } {
            break;
        }
        std::thread::sleep(Duration::from_millis(rng.random_range(10..50)));
        let Some(mut open) = session.take().or_else(|| address.connect().ok()) else { continue };
        let mut plan = Transaction { number, ..plan_transaction(writer, &mut scheduled, &mut rng) };
        session = open.run(&mut plan).is_ok().then_some(open);
        commits += usize::from(plan.committed_at.is_some());
        tried.push(plan);
    }
    tried
}

fn plan_transaction(writer: i64, scheduled: &mut Vec<EventId>, rng: &mut StdRng) -> Transaction {
    let drafts = Vec::from_iter((0..rng.random_range(1..=4)).map(|_| plan_event(writer, rng)));
    let later = drafts.iter().filter(|draft| draft.not_before.is_some());
    scheduled.extend(later.map(|draft| draft.message.id));
    // Of the latest ones, some still wait, some are being moved, and some are published.
    let latest = scheduled.len().saturating_sub(20)..scheduled.len();
    let cancellation = (!latest.is_empty() && rng.random_bool(0.4))
        .then(|| Cancellation { id: scheduled.remove(rng.random_range(latest)), answer: None });
    let hold_ms = if rng.random_bool(0.05) { rng.random_range(50..400) } else { 0 };
    let hold = Duration::from_millis(hold_ms);
    let rolls_back = rng.random_bool(0.15);
    Transaction { drafts, cancellation, hold, rolls_back, ..Transaction::default() }
}

fn plan_event(writer: i64, rng: &mut StdRng) -> Draft {
    let key = if rng.random_bool(0.6) {
        format!("{writer}/hot-{}", rng.random_range(0..3))
    } else {
        format!("{writer}/köld-{}", rng.random_range(0..40))
    };
    // A few of the times have passed.
    let steps = SystemClock.now().as_millis() / STEP_MS - 2 + rng.random_range(0..20);
    let not_before = rng.random_bool(0.4).then(|| Timestamp::from_millis(steps * STEP_MS));
    Draft { not_before, ..Draft::generate(key, rng) }
}

/// Plans a backlog for the limited sink.
pub(super) fn plan_backlog(events: usize, keys: usize, rng: &mut StdRng) -> Transaction {
    let drafts = (0..events).map(|n| {
        let mut draft = Draft::generate(format!("0/köld-{}", n % keys), rng);
        "orders.shop".clone_into(&mut draft.message.topic);
        draft
    });
    Transaction { drafts: drafts.collect(), ..Transaction::default() }
}
