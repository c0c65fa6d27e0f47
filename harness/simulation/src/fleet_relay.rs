//! One process of a simulated fleet: the real placement, and a real relay for each awake member.
//!
//! When members wake and sleep is a model; the fault harness runs the host's own rules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use postrider_conformance::samples::consumer;
use postrider_core::{Checkpoints, Clock, FeedSource, PollInterval, Sink};
use postrider_relay::{Relay, RelayOptions, SinkOptions, Slots};
use postrider_store_memory::MemoryStore;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const CHECK_EVERY: Duration = Duration::from_millis(500);

pub(crate) struct Member {
    pub(crate) store: MemoryStore,
    pub(crate) sink: Arc<dyn Sink>,
    /// The number of its events, which is also its activity mark.
    pub(crate) appended: AtomicU64,
}

pub(crate) struct FleetRelay {
    pub(crate) members: Arc<[Member]>,
    /// The indexes of each slot's members.
    pub(crate) by_slot: Arc<[Vec<usize>]>,
    pub(crate) options: RelayOptions,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) slots: watch::Receiver<Slots>,
}

impl FleetRelay {
    /// Serves the members of its slots until it is dropped.
    pub(crate) async fn run(self) {
        let mut running = JoinSet::new();
        let mut awake = BTreeMap::<usize, CancellationToken>::new();
        let mut idle_at = vec![0; self.members.len()];
        loop {
            self.clock.sleep(CHECK_EVERY).await;
            while let Some(ended) = running.try_join_next() {
                awake.remove(&ended.expect("no relay panics"));
            }
            let busy = self.list_busy(&mut idle_at).await;
            awake.iter().filter(|(at, _)| !busy.contains(at)).for_each(|(_, stop)| stop.cancel());
            for at in busy {
                awake.entry(at).or_insert_with(|| self.wake(at, &mut running));
            }
        }
    }

    async fn list_busy(&self, idle_at: &mut [u64]) -> Vec<usize> {
        let held = self.slots.borrow().held.clone();
        let mut busy = Vec::new();
        for slot in held {
            for &at in &self.by_slot[slot as usize] {
                let mark = self.members[at].appended.load(Ordering::Relaxed);
                if mark == idle_at[at] {
                    continue;
                }
                let progress = self.members[at].store.progress().await.expect("memory answers");
                if progress.is_empty() || progress.iter().any(|one| one.pending > 0) {
                    busy.push(at);
                } else {
                    idle_at[at] = mark;
                }
            }
        }
        busy
    }

    fn wake(&self, at: usize, running: &mut JoinSet<usize>) -> CancellationToken {
        let store = Arc::new(self.members[at].store.clone());
        let clock = Arc::clone(&self.clock);
        let source = FeedSource::new(Arc::clone(&store), clock, PollInterval::default());
        let relay = Relay::builder(Arc::new(source), store, self.options.clone())
            .clock(Arc::clone(&self.clock))
            .sink(SinkOptions::new(consumer("broker")), Arc::clone(&self.members[at].sink));
        let stop = CancellationToken::new();
        let run = relay.build().expect("the options are valid").run(stop.clone());
        running.spawn(async move { run.await.map(|()| at).expect("memory answers") });
        stop
    }
}
