//! What is done to the replication slot, and to the publication behind it.
//!
//! Invariant: the slot's monitor knows of every deliberate change to the slot, for as long as the
//! change lasts.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::postgres::Server;

use super::monitor::SlotMonitor;
use super::{Cluster, run_sql_with_retry};
use crate::schedule::{Schedule, SlotFault};

/// Each writes and leaves a segment of the log; so many are more than the server may keep.
const SEGMENTS: usize = 4;
/// How often the server is asked to give the slot up.
const TRIES: usize = 5;

/// Log is kept for a slot by these, otherwise.
const KEEP: [(&str, &str); 2] = [("max_slot_wal_keep_size", "'1MB'"), ("wal_keep_size", "0")];

/// Faults at the publication take turns: each of them leaves it whole.
static PUBLICATION: Mutex<()> = Mutex::new(());

impl Cluster {
    /// Begins to watch the slot.
    ///
    /// # Errors
    /// When there is no runtime.
    pub fn monitor(&mut self, schedule: &Schedule) -> Result<()> {
        let sinks = 1 + usize::from(schedule.beside) + schedule.filtered_sinks;
        self.monitor = Some(SlotMonitor::start(self.server(), sinks)?);
        Ok(())
    }

    /// What must not be and was seen of the slot.
    pub fn list_slot_findings(&self) -> Vec<String> {
        self.monitor.as_ref().map(SlotMonitor::findings).unwrap_or_default()
    }

    /// Does something to the slot, and again each time a while after it was made again.
    ///
    /// # Errors
    /// When nobody watches it.
    pub fn disturb_slot(&mut self, how: SlotFault, times: u32, pause: Duration) -> Result<()> {
        let pass = self.monitor.as_ref().context("the slot is watched")?.handle();
        let server = self.server();
        self.jobs.push(std::thread::spawn(move || {
            for time in 0..times {
                if time > 0 {
                    run_sql_with_retry(&server, "SELECT fault.await_slot()")?;
                    std::thread::sleep(pause);
                }
                let _unseen = pass.pause();
                match how {
                    SlotFault::Drop => {
                        run_sql_with_retry(&server, "SELECT fault.drop_slot()").map(drop)
                    }
                    SlotFault::Advance => {
                        run_sql_with_retry(&server, "SELECT fault.advance_slot()").map(drop)
                    }
                    SlotFault::Lose => invalidate_slot(&server),
                }?;
            }
            Ok(())
        }));
        Ok(())
    }

    /// Takes the outbox out of the publication for a while, or the publication away.
    ///
    /// # Errors
    /// When nobody watches the slot, which is made again then.
    pub fn disturb_publication(&mut self, dropped: bool, length: Duration) -> Result<()> {
        let pass = self.monitor.as_ref().context("the slot is watched")?.handle();
        let server = self.server();
        self.jobs.push(std::thread::spawn(move || {
            let _turn = PUBLICATION.lock().unwrap_or_else(PoisonError::into_inner);
            let _unseen = pass.pause();
            let taken = if dropped {
                "DROP PUBLICATION IF EXISTS postrider_outbox"
            } else {
                "ALTER PUBLICATION postrider_outbox DROP TABLE ONLY postrider.outbox"
            };
            run_sql_with_retry(&server, taken)?;
            std::thread::sleep(length);
            run_sql_with_retry(&server, "SELECT fault.publish()").map(drop)
        }));
        Ok(())
    }
}

/// Has the server give the slot up: so much log is kept for it that it may not.
fn invalidate_slot(server: &Arc<Server>) -> Result<()> {
    for (setting, value) in KEEP {
        run_sql_with_retry(server, &format!("ALTER SYSTEM SET {setting} = {value}"))?;
    }
    run_sql_with_retry(server, "SELECT pg_reload_conf()")?;
    for _ in 0..TRIES {
        for _ in 0..SEGMENTS {
            run_sql_with_retry(
                server,
                "SELECT pg_logical_emit_message(false, 'fault', repeat('x', 99999))",
            )?;
            run_sql_with_retry(server, "SELECT pg_switch_wal()")?;
        }
        run_sql_with_retry(server, "CHECKPOINT")?;
        let kept = "SELECT count(*) FROM pg_replication_slots
            WHERE slot_name = 'postrider_outbox' AND wal_status <> 'lost'";
        // It is lost, or made again already by a relay that saw it.
        if run_sql_with_retry(server, kept)? == "0" {
            break;
        }
    }
    for (setting, _) in KEEP {
        run_sql_with_retry(server, &format!("ALTER SYSTEM RESET {setting}"))?;
    }
    run_sql_with_retry(server, "SELECT pg_reload_conf()").map(drop)
}
