//! An in-memory stand-in for the database tables that store a consumer's checkpoint, for the tests
//! that simulate PostgreSQL (`model.rs`). A write changes it as the SQL statement `ADVANCE` in
//! `checkpoints.rs` changes the real tables.

use std::collections::BTreeMap;

use postrider_postgres_session::log::WalPosition;

use crate::delivery::{
    Baseline, CheckpointWrite, DeliveryState, PartialCatchUp, PartialTransaction,
};
use crate::xids::Xids;

/// One consumer's rows in `checkpoint`, `wal_base`, `wal_after` and `wal_recovery`.
#[derive(Debug, Clone, Default)]
pub(super) struct Tables {
    pub(super) checkpoint: Option<WalPosition>,
    pub(super) baseline: Option<Baseline>,
    pub(super) blocks: BTreeMap<u64, Vec<u8>>,
    pub(super) partial: Option<PartialTransaction>,
    pub(super) partial_catch_ups: BTreeMap<usize, PartialCatchUp>,
}

impl Tables {
    pub(super) fn write(&mut self, step: &CheckpointWrite) {
        let checkpoint = self.checkpoint.filter(|checkpoint| checkpoint.system == step.to.system);
        assert!(
            checkpoint.is_none_or(|checkpoint| checkpoint.key() <= step.to.key()),
            "the place moves back"
        );
        self.checkpoint = Some(step.to);
        if let Some(baseline) = &step.baseline {
            self.baseline = Some(baseline.clone());
            self.blocks.clear();
        }
        self.blocks.extend(step.blocks.iter().cloned());
        if step.stores_partial {
            self.partial = step.partial;
        }
        let kept = step.catch_ups_kept;
        self.partial_catch_ups.extend(step.catch_up.iter().map(|own| (kept, own.clone())));
        let end = kept + usize::from(step.catch_up.is_some());
        self.partial_catch_ups.retain(|number, _| *number < end);
    }

    pub(super) fn load(&self) -> DeliveryState {
        let mut complete_xids = Xids::default();
        for (number, bytes) in &self.blocks {
            complete_xids.decode_block(*number, bytes).expect("as it was written");
        }
        DeliveryState {
            checkpoint: self.checkpoint,
            baseline: self.baseline.clone(),
            complete_xids,
            partial: self.partial,
            partial_catch_ups: self.partial_catch_ups.values().cloned().collect(),
        }
    }
}
