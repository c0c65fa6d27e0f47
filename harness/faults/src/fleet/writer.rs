//! The application of one member.
//!
//! Invariant: its transactions follow each other, so their numbers are the order of their commits.

use std::time::{Duration, Instant};

use anyhow::Result;
use postrider_core::Clock;
use postrider_relay::SystemClock;
use rand::RngExt;
use rand::rngs::StdRng;

use super::plan::WRITING_MS;
use crate::routing::session::{Address, Session};
use crate::routing::transaction::{Draft, Transaction};

/// So many of the first members never rest, so that each fault meets events in flight.
const BUSY_MEMBERS: usize = 3;
/// About this long after its last event, a member falls asleep.
const FALLING_ASLEEP_MS: std::ops::Range<u64> = 2_000..4_500;

pub(super) struct Writer {
    pub member: usize,
    pub address: Address,
    /// All that were tried. The database says which of them were committed.
    pub transactions: Vec<Transaction>,
    session: Option<Session>,
    rng: StdRng,
}

impl Writer {
    pub(super) fn new(member: usize, address: Address, rng: StdRng) -> Self {
        Self { member, address, transactions: Vec::new(), session: None, rng }
    }

    /// Returns how each of its keys begins.
    pub(super) fn prefix(&self) -> String {
        format!("m{}/", self.member)
    }

    /// Writes for as long as the faults last.
    pub(super) fn write(&mut self) {
        let begun = Instant::now();
        // The server reports the writes of a session that stays open later.
        let has_pool = self.rng.random_bool(0.5) || self.member < BUSY_MEMBERS;
        for at in self.pick_times() {
            std::thread::sleep(Duration::from_millis(at).saturating_sub(begun.elapsed()));
            let mut transaction = self.draft();
            let wait = Duration::from_millis(self.rng.random_range(FALLING_ASLEEP_MS));
            match self.rng.random_range(0..10) {
                0 => transaction.rolls_back = true,
                1 if self.member >= BUSY_MEMBERS => transaction.hold = wait,
                2 if self.member >= BUSY_MEMBERS => {
                    // Its own key, because it enters the outbox after later transactions.
                    let key = format!("{}later-{}", self.prefix(), transaction.number);
                    let not_before = Some(SystemClock.now().plus(wait));
                    transaction.drafts =
                        vec![Draft { not_before, ..Draft::generate(key, &mut self.rng) }];
                }
                _ => {}
            }
            if self.run(transaction).is_err() || !has_pool {
                self.session = None;
            }
        }
    }

    fn pick_times(&mut self) -> Vec<u64> {
        if self.member < BUSY_MEMBERS {
            return (0..WRITING_MS).step_by(300).collect();
        }
        let first = self.rng.random_range(0..WRITING_MS - FALLING_ASLEEP_MS.end);
        let second = first + self.rng.random_range(FALLING_ASLEEP_MS);
        if self.rng.random_bool(0.5) { vec![first, second] } else { vec![second] }
    }

    /// Commits one transaction, and disconnects.
    pub(super) fn write_once(&mut self) -> Result<()> {
        // A kill of the server may have broken the pooled connection.
        self.session = None;
        let transaction = self.draft();
        self.run(transaction)?;
        self.session = None;
        Ok(())
    }

    fn draft(&mut self) -> Transaction {
        let mut drafts = Vec::new();
        for _ in 0..self.rng.random_range(1..=8) {
            let key = format!("{}{}", self.prefix(), self.rng.random_range(0..3));
            drafts.push(Draft::generate(key, &mut self.rng));
        }
        Transaction { number: self.transactions.len() as i64, drafts, ..Transaction::default() }
    }

    fn run(&mut self, mut transaction: Transaction) -> Result<()> {
        let session = self.session.take().map_or_else(|| self.address.connect(), Ok)?;
        let result = self.session.insert(session).run(&mut transaction);
        self.transactions.push(transaction);
        result
    }

    /// Returns the events of the transactions that `is_wanted` accepts, in order.
    pub(super) fn list_drafts(&self, is_wanted: impl Fn(&Transaction) -> bool) -> Vec<&Draft> {
        self.transactions.iter().filter(|one| is_wanted(one)).flat_map(|one| &one.drafts).collect()
    }
}
