//! Faults of a PostgreSQL server and of the connections to it.
//!
//! Invariant: nothing here waits for a server: take-overs must be seen while it is away.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::relay::create_child_command;

use super::{Action, Runner};
use crate::allowance::Replacement;
use crate::schedule::Fault;

/// How often the copy in the making is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(10);

impl Runner<'_> {
    /// Begins a fault of a server.
    pub(super) fn disturb_server(&mut self, fault: Fault) -> Result<()> {
        let data = self.fixture.postgres()?;
        match fault {
            Fault::RestartServer { how, down } => {
                if data.cluster().restart(how, down) {
                    self.database_restarts += 1;
                } else {
                    self.faults -= 1;
                }
            }
            Fault::Terminate { whose } => data.cluster().terminate(whose),
            Fault::Wire { whose, how, length } => {
                data.cluster().proxies.disturb(whose, how);
                self.schedule_action(length, Action::Restore { whose, how });
            }
            Fault::OpenTransaction { length, prepared } => {
                self.hold_transaction(length, prepared)?;
            }
            Fault::ReadOnly { length } => data.cluster().read_only(length),
            Fault::RaisePartitions => data.cluster().raise_partitions(),
            Fault::Slot { how, times, pause } => {
                data.cluster().disturb_slot(how, times, pause)?;
            }
            Fault::Publication { dropped, length } => {
                data.cluster().disturb_publication(dropped, length)?;
            }
            Fault::Replace { lag } => {
                data.cluster().begin_copy();
                self.schedule_action(LOOK_EVERY, Action::AwaitCopy { lag });
            }
            other => anyhow::bail!("no fault of a server: {other:?}"),
        }
        Ok(())
    }

    fn hold_transaction(&mut self, length: Duration, prepared: bool) -> Result<()> {
        let own = std::env::current_exe().context("find the own binary")?;
        let mut command = create_child_command(&own);
        command.arg("postgres-holder").arg(self.fixture.postgres()?.writer_url());
        command.arg("--length-ms").arg(length.as_millis().to_string());
        command.arg("--seed").arg(self.schedule.seed.to_string());
        command.arg("--index").arg((self.schedule.index * 100 + self.faults as u64).to_string());
        if prepared {
            command.arg("--prepared");
        }
        // It may lose its connection as any client may.
        command.stderr(Stdio::null());
        self.holders.push(command.spawn().context("start a transaction's holder")?);
        Ok(())
    }

    pub(super) fn await_copy(&mut self, lag: Duration) -> Result<()> {
        let is_ready = match self.fixture.mysql() {
            Some(data) => data.cluster().is_copy_ready(),
            None => self.fixture.postgres()?.cluster().is_copy_promoted(),
        };
        if is_ready {
            self.schedule_action(lag, Action::Replace)
        } else {
            self.schedule_action(LOOK_EVERY, Action::AwaitCopy { lag })
        }
        Ok(())
    }

    /// Puts the copy in the server's place.
    pub(super) fn replace(&mut self) -> Result<()> {
        // Where a copy takes over there is one sink. It has to be there, to tell how far it is.
        let Some(at) = self.destinations[0].mark()? else {
            self.schedule_action(LOOK_EVERY, Action::Replace);
            return Ok(());
        };
        let past = self.replace_database()?;
        let numbers: Vec<i64> = past.takeovers.iter().map(|takeover| takeover.number).collect();
        self.mark(&numbers)?;
        let at = self.destinations[0].mark()?.unwrap_or(at);
        let marked = |number: &i64| self.marks.get(number).map_or(&at, |marks| &marks[0]).clone();
        let marks = numbers.iter().map(marked).collect();
        // The copy gives the numbers that follow again.
        self.marks.retain(|number, _| *number <= past.shared_takeover);
        self.replaced = Some(Replacement { past, marks, at });
        Ok(())
    }
}
