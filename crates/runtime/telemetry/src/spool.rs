//! Passes log lines to a thread that writes them, so that a reader who stops reading stops nothing
//! else.
//!
//! Invariant: lines are written whole and in order. Each wait of a caller is short, and each line
//! that is not written is counted.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use postrider_core::lock;

/// The most bytes that wait for the reader: some thousand lines.
const MAX_BYTES: usize = 1024 * 1024;
/// How long a caller waits for its line to be written, unless the reader is behind already. So a
/// line is usually out before its caller goes on, and a kill loses nothing.
const LINE_WAIT: Duration = Duration::from_millis(10);
/// How long a caller waits for a full spool to empty by half, before lines are dropped. That lets
/// a reader keep up with a burst.
const ROOM_WAIT: Duration = Duration::from_millis(250);
/// A flush gives up on a reader who takes no line for this long.
const FLUSH_WAIT: Duration = Duration::from_secs(2);
/// The longest flush, for a reader who is merely slow.
const MAX_FLUSH_TIME: Duration = Duration::from_secs(5);

/// What happens to dropped lines. Both functions are called without a lock, so they may log.
#[derive(Clone, Copy)]
pub(crate) struct OnDrop {
    /// Is called for each line that is dropped.
    pub(crate) count: fn(),
    /// Is called with the number of dropped lines, once all earlier lines are written.
    pub(crate) report: fn(u64),
}

#[derive(Default)]
struct State {
    lines: VecDeque<String>,
    bytes: usize,
    /// Whether the thread has anything to do.
    is_busy: bool,
    /// The lines that were dropped and not reported yet. While there are any, all lines are
    /// dropped, so that the log has one gap, and the report stands in its place.
    dropped: u64,
    /// How many writes have ended.
    writes: u64,
    /// Whether a flush has given up since the reader last caught up. An exit flushes several times.
    has_given_up: bool,
}

pub(crate) struct Spool {
    state: Mutex<State>,
    has_work: Condvar,
    has_written: Condvar,
    on_drop: OnDrop,
}

impl Spool {
    /// Starts the thread, which lives as long as the process.
    pub(crate) fn start(
        out: impl Write + Send + 'static,
        on_drop: OnDrop,
    ) -> io::Result<Arc<Self>> {
        let (state, has_work, has_written) = Default::default();
        let spool = Arc::new(Self { state, has_work, has_written, on_drop });
        let own = Arc::clone(&spool);
        std::thread::Builder::new().name("log".to_owned()).spawn(move || own.run(out))?;
        Ok(spool)
    }

    pub(crate) fn push(&self, line: String) {
        let mut state = lock(&self.state);
        let mut is_dropped = state.dropped > 0;
        if !is_dropped && state.bytes >= MAX_BYTES {
            let is_crowded = |state: &State| state.bytes > MAX_BYTES / 2;
            state = self.wait_while(state, ROOM_WAIT, is_crowded);
            is_dropped = state.dropped > 0 || is_crowded(&state);
        }
        if is_dropped {
            state.dropped += 1;
            drop(state);
            return (self.on_drop.count)();
        }
        state.bytes += line.len();
        state.lines.push_back(line);
        if !std::mem::replace(&mut state.is_busy, true) {
            self.has_work.notify_one();
            let writes = state.writes;
            drop(self.wait_while(state, LINE_WAIT, |state| state.writes == writes));
        }
    }

    /// Waits until all lines are written, if the reader takes them.
    pub(crate) fn flush(&self) {
        let began = Instant::now();
        let mut state = lock(&self.state);
        while state.is_busy && !state.has_given_up {
            let writes = state.writes;
            let left = MAX_FLUSH_TIME.saturating_sub(began.elapsed());
            let is_stuck = |state: &State| state.is_busy && state.writes == writes;
            state = self.wait_while(state, FLUSH_WAIT.min(left), is_stuck);
            state.has_given_up |= is_stuck(&state);
        }
    }

    fn wait_while<'a>(
        &self,
        state: MutexGuard<'a, State>,
        most: Duration,
        must_wait: impl Fn(&State) -> bool,
    ) -> MutexGuard<'a, State> {
        let waited = self.has_written.wait_timeout_while(state, most, |state| must_wait(state));
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    fn run(&self, mut out: impl Write) {
        let mut state = lock(&self.state);
        loop {
            if let Some(line) = state.lines.pop_front() {
                state.bytes -= line.len();
                drop(state);
                // Nobody could read a report of this failure, so it is only counted.
                if write_whole(&mut out, line.as_bytes()).is_err() {
                    (self.on_drop.count)();
                }
                state = lock(&self.state);
                state.writes += 1;
                self.has_written.notify_all();
            } else if state.dropped > 0 {
                let dropped = std::mem::take(&mut state.dropped);
                drop(state);
                (self.on_drop.report)(dropped);
                state = lock(&self.state);
            } else {
                (state.is_busy, state.has_given_up) = (false, false);
                self.has_written.notify_all();
                state = self.has_work.wait(state).unwrap_or_else(PoisonError::into_inner);
            }
        }
    }
}

/// Works like `write_all`, but also waits if a parent process has made the pipe non-blocking.
fn write_whole(out: &mut impl Write, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match out.write(bytes) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(LINE_WAIT),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    const LINE_BYTES: usize = 1_000;

    fn format_line(number: usize) -> String {
        format!("{number:0width$}\n", width = LINE_BYTES - 1)
    }

    #[test]
    fn an_unread_pipe_blocks_nobody_and_its_gap_is_counted_and_reported() {
        static SPOOL: OnceLock<Arc<Spool>> = OnceLock::new();
        static COUNTED: AtomicUsize = AtomicUsize::new(0);
        let (reader, writer) = io::pipe().unwrap();
        let on_drop = OnDrop {
            count: || _ = COUNTED.fetch_add(1, Ordering::Relaxed),
            report: |lines| SPOOL.get().unwrap().push(format!("dropped {lines}\n")),
        };
        let spool = SPOOL.get_or_init(|| Spool::start(writer, on_drop).unwrap());
        let all = 3 * MAX_BYTES / LINE_BYTES;
        (0..all).for_each(|number| spool.push(format_line(number)));
        spool.flush();
        let dropped = COUNTED.load(Ordering::Relaxed);
        assert!(dropped > 0 && all - dropped > MAX_BYTES / LINE_BYTES, "{dropped}");

        let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
        for number in 0..all - dropped {
            assert_eq!(lines.next().unwrap(), format_line(number).trim_end());
        }
        assert_eq!(lines.next().unwrap(), format!("dropped {dropped}"));
        spool.push("again\n".to_owned());
        assert_eq!(lines.next().unwrap(), "again");
    }

    /// Takes a few bytes at a time, and refuses the first write like a full, non-blocking pipe.
    struct Choppy(Arc<Mutex<Vec<u8>>>, bool);

    impl Write for Choppy {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if std::mem::take(&mut self.1) {
                return Err(ErrorKind::WouldBlock.into());
            }
            lock(&self.0).write(&bytes[..bytes.len().min(300)])
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_reader_that_keeps_up_has_every_line_after_a_flush() {
        let written = Arc::default();
        let on_drop = OnDrop { count: || {}, report: |_| {} };
        let spool = Spool::start(Choppy(Arc::clone(&written), true), on_drop).unwrap();
        let lines = Vec::from_iter((0..MAX_BYTES / LINE_BYTES).map(format_line));
        lines.iter().for_each(|line| spool.push(line.clone()));
        spool.flush();
        assert!(*lock(&written) == lines.concat().as_bytes());
    }
}
