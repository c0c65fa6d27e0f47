//! Pauses between reads of a busy stream, so that each read gets more events.
//!
//! A server that is no faster than its reader sends each row by itself. Reading a single row and
//! waking a task for it costs far more than the row, and takes CPU time from a server on the same
//! machine. So while many rows arrive, they are read several milliseconds' worth at a time.
//!
//! Invariant: a slow stream, and a stream with more data waiting, are read at once. No event waits
//! longer than one pause.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// The shortest time over which the event rate is measured.
const WINDOW: Duration = Duration::from_millis(8);
/// Pairs of a rate in events per millisecond, and the pause between two reads that applies from
/// that rate on. Several events arrive during each pause.
const PAUSES: [(u128, Duration); 2] =
    [(8, Duration::from_millis(4)), (4, Duration::from_millis(2))];
/// The pause during a backlog. It lets TCP's window fill, so the server stops sending one packet
/// for each row, which takes about a third of its time.
const LONG_PAUSE: Duration = Duration::from_millis(40);
/// The lowest rate, in events per millisecond, at which `LONG_PAUSE` is used. Below it, one packet
/// for each row costs the server little.
const LONG_PAUSE_RATE: u128 = 20;
/// How long the event rate of a backlog is measured, with or without `LONG_PAUSE` between reads.
/// Each time that these pauses lower the rate, the wait before they are tried again doubles.
const TRIAL: Duration = Duration::from_millis(250);
const MAX_DOUBLINGS: u32 = 6;

/// How far the server and the reader are behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    /// The server sends recent commits, so latency matters.
    Live,
    /// The server sends old commits, and more data may be waiting in the socket.
    ReaderBehind,
    /// The server sends old commits, and the reader has all that it sent.
    ServerBehind,
}

/// Decides whether a backlog is read with `LONG_PAUSE` between reads. It keeps these pauses only
/// while they do not lower the event rate. With small socket buffers, they stall the server.
struct PauseTrial {
    since: Instant,
    events: u128,
    /// The rate before long pauses began; `None` while they are not in use.
    rate_before: Option<u128>,
    failures: u32,
}

impl PauseTrial {
    /// Counts the events of one read. Returns whether to wait `LONG_PAUSE` before the next read.
    fn count(&mut self, events: usize, now: Instant) -> bool {
        self.events += events as u128;
        let elapsed = now - self.since;
        let doublings = if self.rate_before.is_some() { 0 } else { self.failures };
        if elapsed >= TRIAL * 2_u32.pow(doublings) {
            let rate = self.events / elapsed.as_millis();
            match self.rate_before {
                None => self.rate_before = (rate >= LONG_PAUSE_RATE).then_some(rate),
                // A rate that is up to an eighth lower counts as measurement noise.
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
    /// Measures whether long pauses help. It is set only during a backlog.
    trial: Option<PauseTrial>,
}

impl ReadPacer {
    /// Creates a pacer that is not pausing.
    pub fn new(now: Instant) -> Self {
        Self { since: now, events: 0, pause: None, until: None, trial: None }
    }

    /// Records that `events` events were read at once. Starts a pause if the rate is high, unless
    /// more data is waiting: the read reached the caller's size limit (`was_full`), or the reader
    /// is behind.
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
        self.until = if has_more { None } else { pause.map(|pause| now + pause) };
    }

    /// Returns whether reading is paused.
    pub fn is_pausing(&self) -> bool {
        self.until.is_some()
    }

    /// Waits for the end of the pause. Cancel-safe.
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

    /// Reads `events` events each millisecond, and returns the pause after the last read.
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
    /// `room` events. Returns the share of the time in long pauses.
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
