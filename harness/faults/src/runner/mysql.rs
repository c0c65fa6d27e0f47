//! Begins the faults of a MySQL or MariaDB server. Nothing here waits for the server.

use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::{Action, Runner};
use crate::schedule::Fault;
use crate::writer::mysql::hold_open;

impl Runner<'_> {
    pub(super) fn disturb_mysql(&mut self, fault: Fault) -> Result<()> {
        let data = self.fixture.mysql().context("this schedule's database is no MySQL")?;
        match fault {
            Fault::RestartServer { how, down } => {
                data.cluster().restart(how, down);
                self.database_restarts += 1;
            }
            Fault::Terminate { whose } => data.cluster().terminate(whose),
            Fault::Wire { whose, how, length } => {
                data.cluster().proxies.disturb(whose, how);
                self.schedule_action(length, Action::Restore { whose, how });
            }
            Fault::OpenTransaction { length, prepared } => {
                data.cluster().spawn(move |server, name| hold_open(server, name, length, prepared));
            }
            Fault::ReadOnly { length } => data.cluster().read_only(length),
            Fault::RaisePartitions => data.raise_partitions(2 * self.schedule.partitions),
            Fault::Replace { lag } => {
                data.cluster().begin_copy()?;
                self.schedule_action(Duration::ZERO, Action::AwaitCopy { lag });
            }
            other => bail!("no fault of MySQL: {other:?}"),
        }
        Ok(())
    }

    /// Returns what shows that the faults of a MySQL server met events.
    pub(crate) fn count_mysql_faults(&self) -> Result<Vec<(&'static str, usize)>> {
        let Some(data) = self.fixture.mysql() else { return Ok(Vec::new()) };
        let held = data.query_number("SELECT COUNT(*) FROM fault_truth WHERE writer = 'holder'")?;
        let past = self.replaced.as_ref().map(|replaced| &replaced.past);
        Ok(vec![
            ("long_transactions", usize::try_from(held)?),
            ("database_restarts", self.database_restarts),
            ("restores", usize::from(past.is_some())),
            ("undone_events", past.map_or(0, |past| past.committed.len() - past.shared.len())),
        ])
    }
}
