//! An asynchronous replica, and its promotion.

use std::sync::atomic::Ordering;

use super::database::HOME;
use super::server::{PATIENCE, Server};
use crate::error::{Error, Result};

impl Server {
    /// Starts a read-only replica that replays this server's whole binary log.
    ///
    /// # Errors
    ///
    /// If it does not start or does not catch up.
    pub fn launch_replica(&self) -> Result<Self> {
        let options = self.options.clone();
        let port = self.address().port();
        let (options, follow) = if self.version().is_mariadb() {
            let follow = format!(
                "CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_PORT = {port},
                 MASTER_USER = 'root', MASTER_CONNECT_RETRY = 1, MASTER_USE_GTID = slave_pos"
            );
            (options.setting("log_slave_updates=ON"), follow)
        } else {
            let follow = format!(
                "CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {port},
                 SOURCE_USER = 'root', SOURCE_CONNECT_RETRY = 1, SOURCE_RETRY_COUNT = 1000,
                 SOURCE_AUTO_POSITION = 1"
            );
            (options, follow)
        };
        let replica = options.launch()?;
        let read_only = replica.read_only_setting();
        replica.sql(HOME, &format!("{follow}; START REPLICA; SET GLOBAL {read_only} = ON"))?;
        replica.is_replica.store(true, Ordering::SeqCst);
        replica.catch_up(self)?;
        Ok(replica)
    }

    /// Waits until this replica has applied all that `primary` has committed by now.
    ///
    /// # Errors
    ///
    /// If that takes two minutes; the text has the replica's log.
    pub fn catch_up(&self, primary: &Self) -> Result<()> {
        let (variable, wait) = if self.version().is_mariadb() {
            ("gtid_binlog_pos", "MASTER_GTID_WAIT")
        } else {
            ("gtid_executed", "WAIT_FOR_EXECUTED_GTID_SET")
        };
        let position = primary.sql(HOME, &format!("SELECT @@global.{variable}"))?;
        let seconds = PATIENCE.as_secs();
        if self.sql(HOME, &format!("SELECT {wait}('{position}', {seconds})"))? != "0" {
            return Err(Error::failed("waiting for a replica", self.log()));
        }
        Ok(())
    }

    /// Stops following the primary. A promotion then loses what the primary commits from now on.
    ///
    /// # Errors
    ///
    /// If the server is down.
    pub fn stop_replication(&self) -> Result<()> {
        self.sql(HOME, "STOP REPLICA").map(drop)
    }

    /// Makes this replica writable, and lets it forget its primary.
    ///
    /// # Errors
    ///
    /// If the server is down.
    pub fn promote(&self) -> Result<()> {
        self.is_replica.store(false, Ordering::SeqCst);
        self.sql(HOME, "STOP REPLICA; SET GLOBAL read_only = OFF; RESET REPLICA ALL").map(drop)
    }

    /// Kills `primary`, promotes this replica, and swaps their ports, as a moved name would.
    ///
    /// # Errors
    ///
    /// If the replica is down, or does not start again.
    pub fn replace(&self, primary: &Self) -> Result<()> {
        primary.kill()?;
        self.promote()?;
        self.stop()?;
        let own = self.port.swap(primary.address().port(), Ordering::SeqCst);
        primary.port.store(own, Ordering::SeqCst);
        self.start()
    }
}
