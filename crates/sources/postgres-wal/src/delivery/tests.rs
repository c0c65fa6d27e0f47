//! Tests the delivery tracker against the model, with operations in any order.

use proptest::prelude::*;

use super::model::{Model, Outcome};
use super::*;

#[derive(Debug, Clone)]
enum Op {
    Begin,
    Insert(usize),
    Record(usize),
    End(usize),
    RollBack(usize),
    Foreign(u64),
    TakeSnapshot,
    OfferBase,
    Read(usize),
    Republish(usize),
    Checkpoint(usize, Outcome),
    Acknowledge,
    Crash,
    LoseSlot,
    FallBehind,
    Restore,
    Tick,
    Remember,
    Adopt,
}

impl Op {
    fn run(&self, model: &mut Model) {
        match *self {
            Self::Begin => model.server.begin(),
            Self::Insert(which) => model.server.insert(which),
            Self::Record(which) => model.server.record(which),
            Self::End(which) => model.server.end(which),
            Self::RollBack(which) => model.server.roll_back(which),
            Self::Foreign(records) => model.server.write(records),
            Self::TakeSnapshot => model.take_snapshot(),
            Self::OfferBase => model.offer_baseline(),
            Self::Read(most) => model.read(most, false),
            Self::Republish(most) => {
                // The rows that the stream left out are read from the table, and the slot stays.
                model.crash();
                model.read(most, true);
            }
            Self::Checkpoint(which, outcome) => model.write_checkpoint(which, outcome),
            Self::Acknowledge => model.acknowledge(),
            Self::Crash => model.crash(),
            Self::LoseSlot => model.lose_slot(),
            Self::FallBehind => model.fall_behind(),
            Self::Restore => model.restore(),
            Self::Tick => model.tick(),
            Self::Remember => model.save_tables(),
            Self::Adopt => model.adopt(),
        }
    }
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let which = 0..8usize;
    let outcome = prop_oneof![
        6 => Just(Outcome::Done),
        1 => Just(Outcome::Unknown),
        1 => Just(Outcome::Failed),
    ];
    let op = prop_oneof![
        6 => Just(Op::Begin),
        14 => which.clone().prop_map(Op::Insert),
        6 => which.clone().prop_map(Op::Record),
        6 => which.clone().prop_map(Op::End),
        1 => which.clone().prop_map(Op::RollBack),
        1 => (1..4u64).prop_map(Op::Foreign),
        3 => Just(Op::TakeSnapshot),
        4 => Just(Op::OfferBase),
        10 => (1..6usize).prop_map(Op::Read),
        1 => (0..6usize).prop_map(Op::Republish),
        9 => (which, outcome).prop_map(|(which, outcome)| Op::Checkpoint(which, outcome)),
        3 => Just(Op::Acknowledge),
        2 => Just(Op::Crash),
        2 => Just(Op::LoseSlot),
        1 => Just(Op::FallBehind),
        1 => Just(Op::Restore),
        1 => Just(Op::Tick),
        1 => Just(Op::Remember),
        1 => Just(Op::Adopt),
    ];
    prop::collection::vec(op, 0..160)
}

/// `POSTRIDER_WAL_CASES` sets the number of cases.
fn configure() -> ProptestConfig {
    let cases = std::env::var("POSTRIDER_WAL_CASES").map_or(150, |n| n.parse().expect("a count"));
    let rng_seed = proptest::test_runner::RngSeed::Fixed(1);
    ProptestConfig { cases, rng_seed, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(configure())]

    /// For any order of commits and failures, each row is returned until a checkpoint passes it and
    /// never afterwards, and the delivery state is exact at every moment.
    #[test]
    fn nothing_is_missing_and_nothing_durable_comes_again(ops in ops()) {
        let mut model = Model::new();
        ops.iter().for_each(|op| op.run(&mut model));
        prop_assert_eq!(model.finish().0, 0);
        prop_assert!(model.count_beyond_baseline() <= 1, "little is kept beyond a new base");
    }
}

fn run(ops: &[Op]) -> Model {
    let mut model = Model::new();
    ops.iter().for_each(|op| op.run(&mut model));
    model
}

/// Two transactions get their `created_at` in one order and commit in the other. Then the slot is
/// lost. A reader that uses `created_at` has sent the later row, and never reads the earlier row.
#[test]
fn a_checkpoint_by_time_loses_what_commits_in_reverse_order() {
    use Op::*;
    let schedule = [
        Read(1),
        Begin,
        Begin,
        Insert(0),
        Insert(1),
        Record(1),
        End(0),
        Read(1),
        Checkpoint(7, Outcome::Done),
        Record(0),
        End(0),
        LoseSlot,
    ];
    assert_eq!(run(&schedule).finish(), (0, 1), "never sent: by us, by the time scheme");
    let with_the_slot = &schedule[..schedule.len() - 1];
    assert_eq!(run(with_the_slot).finish(), (0, 0), "the slot itself has both");
}

/// A reader that uses `created_at` loses rows in many schedules whose only fault is a lost slot.
#[test]
fn a_checkpoint_by_time_loses_in_many_schedules() {
    use Op::*;
    let mut losing = 0;
    for schedule in 0..1_000usize {
        let mut model = run(&[Read(1), Begin, Begin, Begin]);
        let mut rng = schedule;
        for _ in 0..12 {
            let which = rng % 3;
            rng = rng / 3 + 41 * which + 7;
            run_on(&mut model, &[Insert(which), Insert(which + 1)]);
            if rng % 2 == 0 {
                run_on(&mut model, &[Record(which), End(0), Begin, Read(9)]);
            }
            run_on(&mut model, &[Checkpoint(9, Outcome::Done)]);
        }
        model.lose_slot();
        let (ours, by_created_at) = model.finish();
        assert_eq!(ours, 0);
        losing += usize::from(by_created_at > 0);
    }
    assert!(losing > 300, "{losing} of 1,000");
}

fn run_on(model: &mut Model, ops: &[Op]) {
    ops.iter().for_each(|op| op.run(model));
}

fn baseline_at(lsn: u64, xmax: u64) -> Baseline {
    let snapshot = Snapshot::parse(&format!("{xmax}:{xmax}:")).expect("a snapshot");
    let lsn = Lsn(lsn);
    let publication = "p".to_owned();
    Baseline { snapshot, lsn, last_seq: 0, restored_seq: 0, system: 7, timeline: 1, publication }
}

fn position_at(lsn: u64, ordinal: u32) -> WalPosition {
    WalPosition { system: 7, timeline: 1, lsn: Lsn(lsn), ordinal }
}

fn caught_up_tracker(baseline: Baseline) -> DeliveryTracker {
    let mut delivery = DeliveryTracker::new(DeliveryState::default());
    let position = WalPosition { lsn: baseline.lsn, ..position_at(0, 0) };
    delivery.begin_catch_up(baseline);
    write(&mut delivery, position);
    delivery
}

fn write(delivery: &mut DeliveryTracker, to: WalPosition) {
    let step = delivery.plan(to).expect("planned");
    delivery.apply(step);
}

/// A consumer with a backlog is far behind each candidate baseline. Although new candidates keep
/// coming, an old candidate must stay until the checkpoint reaches it.
#[test]
fn a_slow_consumer_comes_to_a_new_base() {
    let mut delivery = caught_up_tracker(baseline_at(800, 100));
    for n in 1..1_000u64 {
        delivery.offer_baseline(baseline_at(800 + n * 800, 100 + n));
        delivery.record_pending(position_at(800 + n * 8, 1), Some(100 + n), n as i64);
        write(&mut delivery, position_at(800 + n * 8 + 8, 0));
        assert!(delivery.candidates.len() <= MAX_CANDIDATES);
    }
    let baseline = delivery.delivered().baseline.as_ref().expect("one");
    assert!(baseline.lsn > Lsn(1_600), "still the base of the beginning");
}

/// Repeated interrupted catch-ups, each stopping earlier than the one before, are tracked up to a
/// limit. Beyond it, a new one is recorded only once it gets further than another.
#[test]
fn interrupted_catch_ups_are_bounded() {
    let mut delivered = caught_up_tracker(baseline_at(800, 2)).delivered().clone();
    for n in 0..200u64 {
        let mut delivery = DeliveryTracker::new(delivered);
        delivery.begin_catch_up(baseline_at(8_000 + n * 800, 100 + n));
        let position = position_at(8_000 + n * 800 - 1, 1);
        delivery.record_pending(position, Some(5), 1_000 - n as i64);
        write(&mut delivery, position);
        delivered = delivery.delivered().clone();
        assert!(delivered.partial_catch_ups.len() <= MAX_PARTIAL_CATCH_UPS);
    }
    assert!(
        delivered.is_delivered(7, Some(5), 1_000) && !delivered.is_delivered(7, Some(5), 1_001)
    );
    assert!(
        delivered.is_delivered(7, Some(162), 1_000 - 63)
            && !delivered.is_delivered(7, Some(163), 1)
    );
    // A catch-up that gets further than all stored catch-ups replaces them.
    let mut delivery = DeliveryTracker::new(delivered);
    delivery.begin_catch_up(baseline_at(900_000, 500));
    let position = position_at(899_999, 1);
    delivery.record_pending(position, Some(5), 2_000);
    write(&mut delivery, position);
    assert_eq!(delivery.delivered().partial_catch_ups.len(), 1);
    // Streaming now would skip the rows that the interrupted catch-up has not read.
    let mut delivery = DeliveryTracker::new(delivery.delivered().clone());
    assert!(delivery.plan(position_at(900_800, 0)).is_err());
    delivery.begin_catch_up(baseline_at(900_800, 500));
    write(&mut delivery, position_at(900_800, 0));
    assert_eq!(delivery.delivered().partial_catch_ups, []);
}

/// A snapshot taken under another publication may see rows that the stream left out.
#[test]
fn a_base_of_another_publication_is_not_adopted() {
    let mut delivery = caught_up_tracker(baseline_at(800, 100));
    delivery
        .offer_baseline(Baseline { publication: "other".to_owned(), ..baseline_at(1_600, 200) });
    write(&mut delivery, position_at(2_400, 0));
    assert_eq!(delivery.delivered().baseline, Some(baseline_at(800, 100)));
    delivery.offer_baseline(baseline_at(2_400, 300));
    write(&mut delivery, position_at(2_400, 0));
    assert_eq!(delivery.delivered().baseline, Some(baseline_at(2_400, 300)));
    assert!(delivery.plan(position_at(2_399, 9)).is_err(), "back");
}

#[test]
fn the_last_seq_of_a_baseline_limits_only_the_rows_of_another_cluster() {
    let baseline = Baseline { last_seq: 10, ..baseline_at(800, 100) };
    let other = baseline.system + 1;
    assert!(baseline.covers(baseline.system, 50, 11));
    assert!(baseline.covers(other, 50, 10));
    assert!(!baseline.covers(other, 50, 11), "a new row whose transaction id was assigned again");
}

#[test]
fn the_ids_that_an_older_snapshot_misses_are_listed_up_to_a_limit() {
    let count = |lag: u64| {
        let next = baseline_at(1_600, 100).snapshot;
        baseline_at(800, 100 + lag).list_xids_missing_from(&next).map(|xids| xids.len() as u64)
    };
    assert_eq!(count(MAX_XMAX_LAG), Some(MAX_XMAX_LAG));
    assert_eq!(count(MAX_XMAX_LAG + 1), None);
}

/// Otherwise a crash in its first catch-up would send the rows from before its start.
#[test]
fn the_first_checkpoint_of_a_consumer_from_now_stores_its_baseline() {
    let mut delivery = DeliveryTracker::new(DeliveryState::default());
    delivery.offer_baseline(baseline_at(800, 100));
    delivery.assume_first_baseline();
    delivery.begin_catch_up(baseline_at(1_600, 200));
    let first = delivery.plan(position_at(1_599, 0)).expect("a checkpoint in the catch-up");
    assert_eq!(first.baseline, Some(baseline_at(800, 100)));
}
