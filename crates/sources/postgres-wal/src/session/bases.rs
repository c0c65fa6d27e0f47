//! Bases while the stream flows, and what else shows that it can go on as it began.
//!
//! What lives here: asking for them, and judging the answers. What does not: what a base is for
//! (`../ledger.rs`).
//! Invariant: a base is offered only if nothing was passed over since the stream began.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use postrider_core::{Error, ErrorKind, Result};
use postrider_postgres_connect::error::failed;
use postrider_store_postgres::internal::{Connection, only_row, query_pinned};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::ledger::Base;
use crate::shared::Wal;
use crate::slot;

/// So many bases in a row may fail to come before the connection counts as broken.
const MAX_FAILED_BASES: u32 = 5;

/// What the database says of itself at one moment.
pub(super) struct Seen {
    /// None while the publication passes rows over.
    pub(super) base: Option<Base>,
    /// Names the mapping of an adopted table.
    pub(super) mapping: Option<String>,
}

impl Seen {
    fn of(rows: &[Row]) -> Result<Self> {
        let row = only_row(rows)?;
        Ok(Self { base: slot::base(row)?, mapping: slot::mapping(row)? })
    }
}

/// Looks by the stream's own connection.
pub(super) async fn seen(wal: &Wal, control: &Connection) -> Result<Seen> {
    let sql = wal.base_sql();
    let params = [(&wal.options.publication.as_str() as _, Type::TEXT)];
    let rows = query_pinned(&control.client, &sql, &params).await.map_err(failed("take a base"))?;
    Seen::of(&rows)
}

/// Looks by any connection.
pub(super) fn ask(wal: &Wal) -> BoxFuture<'_, Result<Seen>> {
    async move {
        let sql = wal.base_sql();
        let params = [(&wal.options.publication.as_str() as _, Type::TEXT)];
        let rows = wal.store.connections().query("take a base", &sql, &params).await?;
        Seen::of(&rows)
    }
    .boxed()
}

/// What a stream began with, and how its bases have fared since.
pub(super) struct Bases {
    publication: String,
    /// By which an adopted table's rows are read.
    pub(super) mapping: Option<String>,
    /// Whether events have come that no offered base covers.
    pub(super) news: bool,
    failed_bases: u32,
}

impl Bases {
    pub(super) fn new(publication: String, mapping: Option<String>) -> Self {
        Self { publication, mapping, news: false, failed_bases: 0 }
    }

    /// Offers a base, if nothing was passed over since the stream began.
    pub(super) fn judge(&mut self, wal: &Wal, seen: Result<Seen>) -> Result<()> {
        let seen = match seen {
            Ok(seen) => seen,
            // The next one will do: the stream itself is in order.
            Err(error)
                if error.kind() == ErrorKind::Transient && self.failed_bases < MAX_FAILED_BASES =>
            {
                self.failed_bases += 1;
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        self.failed_bases = 0;
        let base = self.unchanged(seen)?;
        if std::mem::take(&mut self.news) {
            wal.hub.offer(base);
        }
        Ok(())
    }

    /// A base that was taken while the publication was as the stream found it: nothing was passed
    /// over until then. What comes next is to be read by the mapping that is in force.
    pub(super) fn unchanged(&self, seen: Seen) -> Result<Base> {
        let base = seen.base.filter(|base| base.publication == self.publication);
        let base = base.ok_or_else(|| {
            Error::transient(
                "the publication was changed while it was read; what it passed over is read from \
                 the table",
            )
        })?;
        match seen.mapping == self.mapping {
            true => Ok(base),
            false => Err(Error::transient(
                "the mapping of the adopted table was changed; reading on by the new one",
            )),
        }
    }
}
