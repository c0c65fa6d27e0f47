//! Ages a cluster in seconds, as months of other work would.
//!
//! Invariant: all rows are frozen before the transaction ids move on by half a cycle, as autovacuum
//! would see to.

use std::fs::OpenOptions;

use super::server::{Server, Shutdown};
use crate::error::{Error, IoContext, Result};
use crate::programs;

/// A 64-bit transaction id at which the 32-bit ids wrap around, and a later epoch begins.
pub const WRAPAROUND: u64 = 6 << 32;
/// The longest step. The server stops taking writes a little before 2^31 unfrozen ids.
const MAX_STEP: u64 = 2_000_000_000;
/// The size of a file in `pg_xact`, which has two bits for each of 2^20 transactions.
const STATUS_FILE_BYTES: u64 = 1 << 18;

impl Server {
    /// Returns the 64-bit id of the next transaction, if none is open.
    ///
    /// # Errors
    ///
    /// If the server does not run.
    pub fn read_next_xid(&self) -> Result<u64> {
        let text = self.psql("postgres", "SELECT pg_snapshot_xmax(pg_current_snapshot())")?;
        text.parse().map_err(|_| Error::failed("reading the next transaction id", text))
    }

    /// Freezes all rows, and moves the transaction ids on to `xid`, and the object ids above 2^31.
    /// The server restarts, and must have no replication slot.
    ///
    /// # Errors
    ///
    /// If a program fails, or the server does not start again.
    pub fn age_to(&self, xid: u64) -> Result<()> {
        self.psql("postgres", "ALTER DATABASE template0 ALLOW_CONNECTIONS true")?;
        loop {
            for database in self.psql("postgres", "SELECT datname FROM pg_database")?.lines() {
                self.psql(database, "VACUUM FREEZE")?;
            }
            let now = self.read_next_xid()?;
            if now >= xid {
                break;
            }
            // Whole cycles cost no step, because they leave the 32-bit ids as they are.
            self.skip_xids(now, xid - ((xid - now) % (1 << 32)).saturating_sub(MAX_STEP))?;
        }
        self.psql("postgres", "ALTER DATABASE template0 ALLOW_CONNECTIONS false").map(drop)
    }

    fn skip_xids(&self, from: u64, to: u64) -> Result<()> {
        self.stop(Shutdown::Fast)?;
        let low = to % (1 << 32);
        // A vacuum may have left the last few ids unfrozen.
        let oldest = (from - 100) % (1 << 32);
        let mut command = self.program_as_owner("pg_resetwal")?;
        for (flag, value) in [("-e", to >> 32), ("-x", low), ("-u", oldest)] {
            command.arg(flag).arg(value.to_string());
        }
        command.arg("-o").arg(((1 << 31) + low / 4).to_string());
        self.run_in_folder("pg_resetwal", command.arg(self.data()))?;
        let path = self.data().join(format!("pg_xact/{:04X}", low >> 20));
        let file = OpenOptions::new().create(true).append(true).open(&path);
        file.and_then(|file| file.set_len(STATUS_FILE_BYTES))
            .during(|| format!("create {}", path.display()))?;
        programs::give_to_owner(&path)?;
        self.start()
    }
}
