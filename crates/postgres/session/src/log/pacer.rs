//! Pauses between reads of a busy stream, so that each read gets more events.
//!
//! What lives here: the decision, and the wait. What does not: reading (the sources).
//! Invariant: a stream that brings few events is read at once, and one that brings more than is
//! taken at a time is, too; nothing waits longer than one rest.
//!
//! A server that is no faster than its reader sends each row by itself. To read it, hand it on and
//! wake somebody for it takes many times what the row takes, and takes it from the server where
//! both are on one machine. So while many rows come, they are read some milliseconds' worth at a
//! time.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Events are counted over at least this long.
const WINDOW: Duration = Duration::from_millis(8);
/// From so many events a millisecond on, that long a rest: some ten of them come meanwhile.
const PAUSES: [(u128, Duration); 2] =
    [(8, Duration::from_millis(4)), (4, Duration::from_millis(2))];
/// The rest in a backlog. It lets TCP's window fill, so the server stops sending a packet for each
/// row, which is about a third of its time.
const LONG_PAUSE: Duration = Duration::from_millis(40);
/// The least events a millisecond at which those packets matter.
const LONG_PAUSE_RATE: u128 = 20;
/// For so long a backlog's rate is measured. Each failure of long rests doubles the time without.
const TRIAL: Duration = Duration::from_millis(250);
const MAX_DOUBLINGS: u32 = 6;

/// How far the server and the reader are behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    /// The server sends recent commits, so latency matters.
    Live,
    /// The server sends old commits, and more of them may have arrived.
    ReaderBehind,
    /// The server sends old commits, and the reader has all that it sent.
    ServerBehind,
}

/// Keeps long rests only while they are no slower: behind small buffers they stall the server.
struct PauseTrial {
    since: Instant,
    events: u128,
    /// The rate without long rests, while they are in use.
    rate_before: Option<u128>,
    failures: u32,
}

impl PauseTrial {
    /// Counts a read. Returns whether rests are long.
    fn count(&mut self, events: usize, now: Instant) -> bool {
        self.events += events as u128;
        let elapsed = now - self.since;
        let doublings = if self.rate_before.is_some() { 0 } else { self.failures };
        if elapsed >= TRIAL * 2_u32.pow(doublings) {
            let rate = self.events / elapsed.as_millis();
            match self.rate_before {
                None => self.rate_before = (rate >= LONG_PAUSE_RATE).then_some(rate),
                // The margin is for noise.
                Some(before) if rate >= before - before / 8 => self.failures = 0,
                Some(_) => {
                    self.rate_before = None;
                    self.failures = MAX_DOUBLINGS.min(self.failures + 1);
                }
            }
            self.since = now;
            self.events = 0;
        }
        self.rate_before.is_some()
    }
}

/// Measures the event rate and sets the pause between two reads.
pub struct ReadPacer {
    since: Instant,
    events: u128,
    pause: Option<Duration>,
    until: Option<Instant>,
    /// Set during a backlog.
    trial: Option<PauseTrial>,
}

impl ReadPacer {
    /// Creates a pacer that is not pausing.
    pub fn new(now: Instant) -> Self {
        Self { since: now, events: 0, pause: None, until: None, trial: None }
    }

    /// Records that `events` events were read at once. Starts a pause if the rate is high, unless
    /// the read was full.
    pub fn read(&mut self, events: usize, was_full: bool, flow: Flow, now: Instant) {
        self.events += events as u128;
        let elapsed = now - self.since;
        if elapsed >= WINDOW {
            let busy = |(rate, _): &&(u128, Duration)| self.events >= rate * elapsed.as_millis();
            self.pause = PAUSES.iter().find(busy).map(|(_, pause)| *pause);
            self.since = now;
            self.events = 0;
        }
        let mut pause = self.pause;
        if flow == Flow::Live {
            self.trial = None;
        } else {
            let first = PauseTrial { since: now, events: 0, rate_before: None, failures: 0 };
            if self.trial.get_or_insert(first).count(events, now) {
                pause = Some(LONG_PAUSE);
            }
        }
        let has_more = was_full || flow == Flow::ReaderBehind;
        self.until = pause.filter(|_| !has_more).map(|pause| now + pause);
    }

    /// Returns whether reading is paused.
    pub fn is_pausing(&self) -> bool {
        self.until.is_some()
    }

    /// Waits for the end of the rest. Cancel-safe.
    pub async fn wait_for_pause(&mut self) {
        if let Some(until) = self.until {
            sleep_until(until).await;
            self.until = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Reads of `events` each millisecond; how long the last of them rests.
    fn measure_pause(
        pacer: &mut ReadPacer,
        now: &mut Instant,
        events: usize,
        times: u32,
    ) -> Duration {
        for _ in 0..times {
            *now += MS;
            pacer.read(events, false, Flow::Live, *now);
        }
        pacer.until.map_or(Duration::ZERO, |until| until - *now)
    }

    #[test]
    fn only_a_stream_of_many_events_gathers_and_it_stops_when_there_are_few() {
        let mut now = Instant::now();
        let mut pacer = ReadPacer::new(now);
        assert_eq!(measure_pause(&mut pacer, &mut now, 3, 100), Duration::ZERO, "few");
        assert_eq!(measure_pause(&mut pacer, &mut now, 5, 16), 2 * MS, "some");
        assert_eq!(measure_pause(&mut pacer, &mut now, 50, 16), 4 * MS, "many");
        pacer.read(50, true, Flow::Live, now);
        assert!(!pacer.is_pausing(), "there is more already");
        pacer.read(50, false, Flow::Live, now);
        assert!(pacer.is_pausing());
        assert_eq!(measure_pause(&mut pacer, &mut now, 1, 17), Duration::ZERO, "few again");
        assert_eq!(measure_pause(&mut pacer, &mut now, 50, 16), 4 * MS, "many again");
        now += Duration::from_secs(1);
        assert_eq!(measure_pause(&mut pacer, &mut now, 50, 1), Duration::ZERO, "after a pause");
    }

    /// Reads for a minute from a server that sends 100 events a millisecond into a buffer for
    /// `room` of them. Returns the share of the time in long rests.
    fn measure_long_pauses(flow: Flow, room: u128) -> f64 {
        let start = Instant::now();
        let mut pacer = ReadPacer::new(start);
        let mut now = start;
        let mut long = Duration::ZERO;
        while now - start < 60_000 * MS {
            let pause = pacer.until.map_or(MS, |until| until - now);
            long += if pause == LONG_PAUSE { pause } else { Duration::ZERO };
            now += pause;
            let events = room.min(100 * pause.as_millis()).try_into().expect("few");
            pacer.read(events, false, flow, now);
        }
        long.div_duration_f64(now - start)
    }

    #[test]
    fn rests_are_long_only_in_a_backlog_that_they_do_not_slow() {
        assert!(measure_long_pauses(Flow::ServerBehind, 10_000) > 0.99);
        assert!(measure_long_pauses(Flow::ServerBehind, 500) < 0.05);
        assert!(measure_long_pauses(Flow::ReaderBehind, 10_000) <= 0.0);
        assert!(measure_long_pauses(Flow::Live, 10_000) <= 0.0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rest_ends() {
        let began = Instant::now();
        let mut pacer = ReadPacer::new(began - WINDOW);
        pacer.read(1_000, false, Flow::Live, began);
        pacer.wait_for_pause().await;
        assert_eq!((began.elapsed(), pacer.is_pausing()), (4 * MS, false));
        pacer.wait_for_pause().await;
        assert_eq!(began.elapsed(), 4 * MS, "once");
    }
}
