//! The schedule against seeded models of databases and relays.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Action, Activity, Id, Limits, Role, Schedule, WorkSummary};

const STEP: Duration = Duration::from_millis(250);
/// `poll_every` is so long that no poll can hide a missed change token.
const LIMITS: Limits = Limits {
    connections: 256,
    server_connections: 64,
    sleep_after: Some(Duration::from_secs(1)),
    poll_every: Duration::from_secs(1_000_000),
    maintenance_every: Duration::from_secs(60),
    turn: Duration::from_secs(2),
    max_backoff: Duration::from_secs(30),
};

#[derive(Default)]
struct Model {
    id: Id,
    server: usize,
    need: usize,
    pending: u64,
    delivered: u64,
    token: u64,
    /// The member's current action, and the number of steps until that action has a result.
    task: Option<(Action, u32)>,
    saw_work: bool,
    finished: u64,
    checks: u32,
    starts: u32,
    hangs: bool,
    is_refused: bool,
    is_untracked: bool,
    has_maintenance: bool,
    first_read_steps: u32,
}

impl Model {
    fn append(&mut self, events: u64) {
        self.pending += events;
        self.token += 1;
    }
}

struct Scenario {
    schedule: Schedule,
    models: Vec<Model>,
    rng: StdRng,
    now: Duration,
    peak: usize,
}

impl Scenario {
    fn new(seed: u64, limits: Limits, members: usize, servers: usize) -> Self {
        let mut scenario = Self {
            schedule: Schedule::new(limits),
            models: Vec::new(),
            rng: StdRng::seed_from_u64(seed),
            now: Duration::ZERO,
            peak: 0,
        };
        (0..members).for_each(|number| scenario.add(number % servers, 2, Role::OnDemand));
        scenario
    }

    fn add(&mut self, server: usize, need: usize, role: Role) {
        let id = self.schedule.add(server.to_string().into(), need, role, self.now);
        self.models.push(Model { id, server, need, ..Model::default() });
    }

    fn run(&mut self, seconds: u32, mut write: impl FnMut(&mut Model, &mut StdRng)) {
        for _ in 0..seconds * 4 {
            self.now += STEP;
            for index in 0..self.models.len() {
                write(&mut self.models[index], &mut self.rng);
                self.advance(index);
            }
            for (id, action) in self.schedule.decide(self.now) {
                self.begin(id, action);
            }
            self.check_limits();
        }
    }

    fn begin(&mut self, id: Id, action: Action) {
        let model = &mut self.models[id as usize - 1];
        let expected = (action == Action::Stop).then_some(Action::Start);
        assert_eq!(model.task.map(|(action, _)| action), expected);
        let mut steps = if model.hangs { 40 } else { self.rng.random_range(0..3) };
        model.saw_work = model.pending > 0;
        model.checks += u32::from(action == Action::Check);
        if action == Action::Start {
            model.starts += 1;
            model.finished = 0;
            steps += model.first_read_steps;
        }
        model.task = Some((action, steps));
    }

    fn advance(&mut self, index: usize) {
        let limits = self.schedule.limits;
        let model = &mut self.models[index];
        let entry = self.schedule.entry(model.id);
        // The statistics are late by a random time.
        if !model.is_untracked && self.rng.random_bool(0.7) {
            entry.record_token(Some(model.token), self.now);
        }
        match model.task.take() {
            Some((Action::Start, steps)) => {
                let sent = model.pending.min(u64::from(steps == 0 && !model.is_refused));
                model.pending -= sent;
                model.finished += sent;
                model.delivered += sent;
                let Model { finished, is_refused: has_fault, .. } = *model;
                if entry.role != Role::Reservation {
                    let activity = Activity { finished, has_fault, ..Activity::default() };
                    entry.record_activity(activity, self.now);
                }
                model.task = Some((Action::Start, steps.saturating_sub(1)));
            }
            Some((action, steps @ 1..)) => model.task = Some((action, steps - 1)),
            Some(_) if model.hangs => entry.back_off(&limits, self.now),
            Some((Action::Check, _)) => {
                let Model { saw_work: has_work, has_maintenance, .. } = *model;
                let found = WorkSummary { has_work, has_maintenance, next_due_in: None };
                entry.end_check(found, &limits, self.now);
            }
            Some((Action::Stop, _)) => entry.end_run(&limits, self.now),
            None => {}
        }
    }

    fn check_limits(&mut self) {
        let mut open = BTreeMap::<usize, usize>::new();
        for model in &self.models {
            let Some((action, _)) = model.task else { continue };
            let count = if action == Action::Check { 1 } else { model.need };
            *open.entry(model.server).or_default() += count;
        }
        self.peak = self.peak.max(open.values().sum());
        assert!(self.peak <= self.schedule.limits.connections);
        assert!(open.values().all(|open| *open <= self.schedule.limits.server_connections));
    }
}

#[test]
fn no_event_is_left_behind_and_no_limit_is_passed_whatever_the_seed() {
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let connections = rng.random_range(4..40);
        let limits = Limits { connections, server_connections: rng.random_range(4..20), ..LIMITS };
        let mut scenario = Scenario::new(seed, limits, 8, 2);
        scenario.add(0, limits.max_need(), Role::OnDemand);
        scenario.add(1, 1, Role::AlwaysOn);
        scenario.add(0, 1, Role::Reservation);
        scenario.models[0].hangs = seed % 2 == 0;
        scenario.models[1].is_refused = seed % 3 == 0;
        scenario.models[2].is_untracked = true;
        scenario.run(30, |model, rng| {
            if rng.random_bool(0.08) {
                model.append(rng.random_range(0..2));
            }
        });
        scenario.run(180, |_, _| {});
        for model in scenario.models.iter().filter(|model| !model.hangs && !model.is_refused) {
            assert_eq!(model.pending, 0, "seed {seed}, member {}", model.id);
        }
    }
}

#[test]
fn an_event_at_any_moment_of_falling_asleep_is_delivered() {
    for seed in 0..300 {
        let mut scenario = Scenario::new(seed, LIMITS, 1, 1);
        scenario.models[0].append(1);
        let mut steps = 0..;
        scenario.run(20, |model, _| {
            if steps.next() == Some(seed % 30) {
                model.append(1);
            }
        });
        assert_eq!(scenario.models[0].delivered, 2, "seed {seed}");
        assert_eq!(scenario.schedule.count_connections(), 0, "seed {seed}");
    }
}

#[test]
fn idle_members_cost_one_look_for_each_poll_and_no_start() {
    let limits = Limits { poll_every: Duration::from_secs(120), ..LIMITS };
    let mut scenario = Scenario::new(1, limits, 500, 1);
    scenario.run(60, |_, _| {});
    assert!(scenario.models.iter_mut().all(|model| std::mem::take(&mut model.checks) > 0));
    scenario.run(12, |_, _| {});
    let checks: u32 = scenario.models.iter().map(|model| model.checks).sum();
    assert!((45..=55).contains(&checks), "{checks}");
    assert!(scenario.peak <= 8 && scenario.models.iter().all(|model| model.starts == 0));
}

#[test]
fn busy_members_get_equal_turns_and_a_full_server_holds_up_no_other() {
    let mut scenario = Scenario::new(1, Limits { server_connections: 5, ..LIMITS }, 8, 1);
    scenario.add(1, 2, Role::OnDemand);
    scenario.run(200, |model, _| model.append(1));
    assert_eq!(scenario.models.pop().unwrap().starts, 1);
    let starts = || scenario.models.iter().map(|model| model.starts);
    let fewest = starts().min().unwrap();
    assert!(fewest > 10 && starts().max().unwrap() <= fewest + 2);
}

#[test]
fn a_server_gets_four_wakes_at_a_time_unless_they_hang() {
    let mut schedule = Schedule::new(LIMITS);
    for _ in 0..20 {
        let id = schedule.add("server".into(), 2, Role::OnDemand, STEP);
        let found = WorkSummary { has_work: true, ..WorkSummary::default() };
        schedule.entry(id).end_check(found, &LIMITS, STEP);
    }
    assert_eq!(schedule.decide(STEP).len(), 4);
    schedule.entry(1).record_activity(Activity { is_busy: true, ..Activity::default() }, STEP);
    assert_eq!(schedule.decide(STEP), [(5, Action::Start)]);
    assert_eq!(schedule.decide(STEP * 9).len(), 4);
}

#[test]
fn members_that_hang_back_off_and_delay_no_look_at_another() {
    let mut scenario = Scenario::new(1, LIMITS, 21, 1);
    scenario.models[1..].iter_mut().for_each(|model| model.hangs = true);
    scenario.run(30, |_, _| {});
    for events in 1..=40 {
        scenario.models[0].append(1);
        scenario.run(5, |model, _| model.append(0));
        assert_eq!(scenario.models[0].delivered, events);
    }
    assert!(scenario.models[1..].iter().all(|model| (2..10).contains(&model.checks)));
}

#[test]
fn a_first_read_that_outlasts_a_turn_succeeds_in_the_end() {
    let mut scenario = Scenario::new(1, Limits { server_connections: 4, ..LIMITS }, 2, 1);
    scenario.models[0].first_read_steps = 100;
    scenario.run(120, |model, _| model.append(1));
    assert!(scenario.models.iter().all(|model| model.delivered > 0));
}

#[test]
fn other_writes_and_endless_upkeep_do_not_keep_a_member_awake() {
    let mut scenario = Scenario::new(1, LIMITS, 2, 1);
    scenario.models[1].has_maintenance = true;
    scenario.run(100, |model, _| model.append(0));
    assert_eq!((scenario.models[0].starts, scenario.models[1].starts), (0, 2));
}

#[test]
fn a_turn_grows_only_while_runs_end_at_the_same_obstacle() {
    // Beside a failing event, other keys make progress. While a log is being decoded, nothing does.
    for events_a_second in [1, 0] {
        let mut schedule = Schedule::new(LIMITS);
        let mut now = Duration::ZERO;
        let id = schedule.add("server".into(), 2, Role::AlwaysOn, now);
        let turns = [Some(1), Some(1), Some(1), Some(2), None, None].map(|stall| {
            assert_eq!(schedule.decide(now), [(id, Action::Start)]);
            let entry = schedule.entry(id);
            let seconds = (0..1000_u64).find(|&second| {
                now += Duration::from_secs(1);
                let finished = second * events_a_second;
                entry.record_activity(Activity { finished, stall, ..Activity::default() }, now);
                entry.find_preemption(&LIMITS, now).is_some()
            });
            entry.end_run(&LIMITS, now);
            seconds.unwrap()
        });
        assert_eq!(turns, [2, 182, 362, 2, 2, 2]);
    }
}
