//! Takes database snapshots while streaming, which may become the consumers' baselines. Also checks
//! that the publication and an adopted table's mapping stay unchanged.
//!
//! Invariant: a baseline is offered only if the publication has left out no row since the stream
//! began.

use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;
use postrider_core::{Error, ErrorKind, Result};
use postrider_postgres_connect::error::failed;
use postrider_postgres_session::{Connection, ReadCell, only_row, query_pinned};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::delivery::Baseline;
use crate::shared::Wal;
use crate::slot;

/// This many baseline queries in a row may fail before the session ends.
const MAX_FAILED_SAMPLES: u32 = 5;

/// A baseline and the version of an adopted table's mapping, read by one statement.
pub(super) struct BaselineSample {
    /// `None` while the publication leaves out rows of the outbox.
    pub(super) baseline: Option<Baseline>,
    /// The version of an adopted table's mapping.
    pub(super) mapping: Option<String>,
    /// The stamp of the newest tick that the baseline sees.
    tick: Option<i64>,
}

impl BaselineSample {
    fn from_rows(rows: &[Row]) -> Result<Self> {
        let row = only_row(rows)?;
        Ok(Self {
            baseline: slot::parse_baseline(row)?,
            mapping: row.cell(slot::MAPPING_COLUMN)?,
            tick: row.cell(slot::TICK_COLUMN)?,
        })
    }
}

/// Reads a baseline and the mapping's version on `control`, the stream's own SQL connection.
pub(super) async fn sample_on_control(wal: &Wal, control: &Connection) -> Result<BaselineSample> {
    let sql = wal.baseline_sql();
    let params = [(&wal.options.publication.as_str() as _, Type::TEXT)];
    let rows =
        query_pinned(&control.client, &sql, &params).await.map_err(failed("take a snapshot"))?;
    BaselineSample::from_rows(&rows)
}

/// Reads a baseline and the mapping's version on a pooled connection.
pub(super) fn sample_on_pool(wal: &Wal) -> BoxFuture<'_, Result<BaselineSample>> {
    Box::pin(async move {
        let sql = wal.baseline_sql();
        let params = [(&wal.options.publication.as_str() as _, Type::TEXT)];
        let rows = wal.store.connections().query_often("take a snapshot", &sql, &params).await?;
        BaselineSample::from_rows(&rows)
    })
}

/// Offers the baseline from the stream's start if a single run has asked for it, and makes that run
/// go on until its checkpoints have reached it. The run would end before any later baseline.
pub(super) fn offer_to_single_run(wal: &Wal, baseline: Baseline) {
    if wal.needs_baseline.swap(false, Ordering::Relaxed) {
        wal.mark.raise(baseline.lsn);
        wal.hub.offer_baseline(baseline);
    }
}

/// Checks with each new baseline that the publication and an adopted table's mapping are the same
/// as at the stream's start.
pub(super) struct BaselineSampler {
    publication: String,
    /// The version of the mapping with which the stream reads an adopted table.
    pub(super) mapping: Option<String>,
    /// Whether events have arrived since the last baseline was offered.
    pub(super) has_new_events: bool,
    /// The newest tick of the last sample.
    tick: Option<i64>,
    failed_samples: u32,
}

impl BaselineSampler {
    pub(super) fn new(publication: String, mapping: Option<String>) -> Self {
        Self { publication, mapping, has_new_events: false, tick: None, failed_samples: 0 }
    }

    /// Checks that the publication and the mapping are unchanged, and offers the sample's baseline
    /// to the readers if there were new events, or a new tick. Retention passes a tick only once a
    /// baseline sees it, so the last events before a pause would otherwise never be deleted.
    pub(super) fn handle_sample(
        &mut self,
        wal: &Wal,
        sample: Result<BaselineSample>,
    ) -> Result<()> {
        let is_transient = sample.as_ref().is_err_and(|error| error.kind() == ErrorKind::Transient);
        if is_transient && self.failed_samples < MAX_FAILED_SAMPLES {
            // The stream itself works, so it continues and the next baseline query tries again.
            self.failed_samples += 1;
            return Ok(());
        }
        let sample = sample?;
        self.failed_samples = 0;
        let has_new_tick = std::mem::replace(&mut self.tick, sample.tick) != sample.tick;
        let baseline = self.check_unchanged(sample)?;
        if std::mem::take(&mut self.has_new_events) || has_new_tick {
            wal.hub.offer_baseline(baseline);
        }
        Ok(())
    }

    /// Returns the sample's baseline if the publication and the mapping are unchanged since the
    /// stream began. Only then is it certain that no row was left out.
    pub(super) fn check_unchanged(&self, sample: BaselineSample) -> Result<Baseline> {
        let baseline = sample.baseline.filter(|baseline| baseline.publication == self.publication);
        let baseline = baseline.ok_or_else(|| {
            Error::transient(
                "the publication was changed during reading; reading the missed rows from the \
                 table",
            )
        })?;
        self.check_mapping(sample.mapping.as_ref()).map(|()| baseline)
    }

    /// Fails if the adopted table's mapping has another version than at the stream's start.
    pub(super) fn check_mapping(&self, version: Option<&String>) -> Result<()> {
        if version == self.mapping.as_ref() {
            Ok(())
        } else {
            Err(Error::transient(
                "the mapping of the adopted table was changed; continuing with the new mapping",
            ))
        }
    }
}
