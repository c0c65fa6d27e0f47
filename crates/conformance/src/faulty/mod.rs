//! Wrappers that inject random faults: errors before and after the effect, delays, partial batches.
//!
//! Invariant: a wrapper keeps the contract of the trait that it wraps. An error after the effect
//! simulates a lost answer; nothing else is invented.

mod sink;
mod source;
mod store;

use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use postrider_core::{Clock, Error, Result};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// How often each fault happens, as a fraction of all calls.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct FaultRates {
    /// Calls that fail before they had any effect.
    pub before: f64,
    /// Calls that had their effect and whose answer is lost.
    pub after: f64,
    /// Publishes that break off in the middle: a part is sent, the rest fails.
    pub cut: f64,
    /// Calls that are delayed, before and after the effect.
    pub delayed: f64,
    /// The longest delay.
    pub longest_delay: Duration,
}

impl FaultRates {
    /// Nothing fails and nothing is delayed.
    pub const CALM: Self =
        Self { before: 0.0, after: 0.0, cut: 0.0, delayed: 0.0, longest_delay: Duration::ZERO };
}

/// The fault chosen for one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InjectedFault {
    None,
    Before,
    After,
    Cut,
}

/// Chooses faults at random. All wrappers of one simulation share it. The same seed and the same
/// calls give the same faults.
pub struct FaultInjector {
    clock: Arc<dyn Clock>,
    state: Mutex<(StdRng, FaultRates)>,
    fault_count: AtomicU64,
}

impl FaultInjector {
    /// Creates an injector from a seed. It uses `clock` for delays.
    pub fn new(seed: u64, rates: FaultRates, clock: Arc<dyn Clock>) -> Arc<Self> {
        let state = Mutex::new((StdRng::seed_from_u64(seed), rates));
        Arc::new(Self { clock, state, fault_count: AtomicU64::new(0) })
    }

    /// Changes the rates. [`FaultRates::CALM`] lets a simulation settle.
    pub fn set_rates(&self, rates: FaultRates) {
        self.state().1 = rates;
    }

    /// Returns how many calls have failed so far.
    pub fn fault_count(&self) -> u64 {
        self.fault_count.load(Ordering::Relaxed)
    }

    fn state(&self) -> MutexGuard<'_, (StdRng, FaultRates)> {
        self.state.lock().expect("rolling never panics")
    }

    /// Chooses the fault for one call. A call that cannot break off loses its answer instead.
    fn roll(&self) -> InjectedFault {
        let mut state = self.state();
        let (random, rates) = &mut *state;
        let roll: f64 = random.random();
        let fault = if roll < rates.before {
            InjectedFault::Before
        } else if roll < rates.before + rates.after {
            InjectedFault::After
        } else if roll < rates.before + rates.after + rates.cut {
            InjectedFault::Cut
        } else {
            return InjectedFault::None;
        };
        self.fault_count.fetch_add(1, Ordering::Relaxed);
        fault
    }

    /// Returns a number below `bound`, which must not be 0.
    fn random_below(&self, bound: usize) -> usize {
        self.state().0.random_range(0..bound)
    }

    /// Sleeps if this call is chosen for a delay.
    async fn delay(&self) {
        let wait = {
            let mut state = self.state();
            let (random, rates) = &mut *state;
            let delayed = random.random::<f64>() < rates.delayed;
            let part: f64 = random.random();
            if delayed { rates.longest_delay.mul_f64(part) } else { Duration::ZERO }
        };
        if !wait.is_zero() {
            self.clock.sleep(wait).await;
        }
    }
}

/// Wraps a source, a sink or a store, and injects faults into its calls.
pub struct Faulty<T: ?Sized> {
    inner: Arc<T>,
    injector: Arc<FaultInjector>,
}

impl<T: ?Sized> Faulty<T> {
    /// Wraps `inner`. Several wrappers may share one injector.
    pub fn new(inner: Arc<T>, injector: Arc<FaultInjector>) -> Self {
        Self { inner, injector }
    }
}

impl<T: ?Sized + Send + Sync> Faulty<T> {
    /// Makes one call, possibly with a fault.
    async fn call_with_faults<R: Send>(
        &self,
        what: &'static str,
        call: impl Future<Output = Result<R>> + Send,
    ) -> Result<R> {
        self.injector.delay().await;
        let fault = self.injector.roll();
        if fault == InjectedFault::Before {
            return Err(Error::transient(format!("injected before {what}")));
        }
        let answer = call.await;
        self.injector.delay().await;
        match fault {
            InjectedFault::None | InjectedFault::Before => answer,
            InjectedFault::After | InjectedFault::Cut => {
                answer?;
                Err(Error::transient(format!("injected after {what}")))
            }
        }
    }
}
