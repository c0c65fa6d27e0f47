//! A step for the tests that simulate PostgreSQL (`model.rs`): the checkpoint tables are set back
//! to a backup, and a mirror restores what they lost.

use super::{DeliveryTracker, Model};

impl Model {
    pub(in crate::delivery) fn save_tables(&mut self) {
        self.earlier = self.tables.clone();
    }

    /// Sets the tables back to the backup, adopts their lost state from a mirror, and checks that
    /// the state is the same as before.
    pub(in crate::delivery) fn adopt(&mut self) {
        let copy = self.tables.load();
        let here = |system: u64| system == self.server.system;
        let is_one = copy.checkpoint.is_some_and(|position| here(position.system))
            && copy.baseline.as_ref().is_none_or(|baseline| here(baseline.system))
            && self.earlier.checkpoint.is_none_or(|position| here(position.system));
        if !is_one {
            return;
        }
        self.crash();
        self.tables = std::mem::take(&mut self.earlier);
        let mut delivery = DeliveryTracker::from_mirror(copy.clone());
        for step in delivery.plan_adoption() {
            self.tables.write(&step);
        }
        delivery.finish_adoption();
        assert!(delivery.plan_adoption().is_empty());
        assert_eq!(self.tables.load(), copy);
        self.check();
    }

    /// Counts the stored blocks of transaction ids and the stored partial catch-ups.
    pub(in crate::delivery) fn count_beyond_baseline(&self) -> usize {
        self.tables.blocks.len() + self.tables.partial_catch_ups.len()
    }
}
