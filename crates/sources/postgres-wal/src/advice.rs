//! Finds problems and weak settings of an outbox that is read from the log. It only reads, and
//! leaves out what this role may not see.

use std::time::Duration;

use postrider_core::store::Advice;
use postrider_core::{Code, Notice, Result};
use postrider_postgres_session::log::advise_on_standby_names;
use postrider_postgres_session::{ReadCell, only_row};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::report::{SlotStatus, WalReport};
use crate::setup::{UNLOGGED, describe_unlogged};
use crate::{PostgresWal, Recover, codes};

/// A slot that will be lost within this time is reported as a problem.
const SOON: Duration = Duration::from_secs(3600);

/// The select list for [`ServerSettings`], after its first column. Settings come as text with their
/// units. A walsender that reads a logical slot does not count as a standby.
const SETTINGS: &str = ", current_setting('max_slot_wal_keep_size'),
        current_setting('wal_sender_timeout'),
        nullif(current_setting('idle_replication_slot_timeout', true), '0'),
        current_setting('synchronized_standby_slots', true),
        current_setting('logical_decoding_work_mem'),
        (SELECT (to_jsonb(r) ->> 'failover')::boolean FROM pg_replication_slots AS r
            WHERE r.slot_name = $1 AND r.database = current_database()),
        EXISTS (SELECT FROM pg_replication_slots AS r WHERE r.slot_type = 'physical')
            OR EXISTS (SELECT FROM pg_stat_replication AS w WHERE w.state = 'streaming'
                AND w.pid NOT IN (SELECT r.active_pid FROM pg_replication_slots AS r
                    WHERE r.active_pid IS NOT NULL AND r.slot_type = 'logical')),
        (SELECT t.spill_txns FROM pg_stat_replication_slots AS t
            WHERE t.slot_name = $1 AND t.spill_txns > 0),
        EXISTS (SELECT FROM pg_replication_slots AS r, pg_stat_replication AS w
            WHERE r.slot_name = $1 AND w.pid = r.active_pid
                AND w.backend_start > now() - interval '5 s')";

/// Returns the signatures of `pg_logical_emit_message`, which depend on the server's version; the
/// owner of `emit`; whether PUBLIC may call any signature; and whether that owner may call the
/// signature for `bytea`.
const EMIT_RIGHTS: &str = "SELECT
        string_agg('pg_catalog.' || p.oid::regprocedure::text, ', ' ORDER BY p.oid),
        e.proowner::regrole::text, bool_or(has_function_privilege('public', p.oid, 'EXECUTE')),
        bool_or(p.proargtypes[2] = 'bytea'::regtype
            AND has_function_privilege(e.proowner, p.oid, 'EXECUTE'))
    FROM pg_proc AS p, pg_proc AS e
    WHERE p.proname = 'pg_logical_emit_message' AND p.pronamespace = 'pg_catalog'::regnamespace
        AND e.oid = to_regprocedure({schema_ident_text}
            || '.emit(text, text, text, bytea, text, json, uuid, text, boolean)')
    GROUP BY e.proowner";

/// The server's settings and statistics that the advice is based on.
#[derive(Debug, Clone, Default)]
struct ServerSettings {
    unlogged: Option<String>,
    keep: String,
    sender_timeout: String,
    /// `idle_replication_slot_timeout`; `None` if it is off, and before PostgreSQL 18.
    idle_timeout: Option<String>,
    /// `synchronized_standby_slots`; `None` before PostgreSQL 17.
    synchronized: Option<String>,
    work_mem: String,
    /// Whether the slot is a failover slot; `None` without a slot, and before PostgreSQL 17.
    failover: Option<bool>,
    standbys: bool,
    spill_txns: Option<i64>,
    /// Whether the slot's process is so young that it may well still be creating the slot.
    is_starting: bool,
}

impl ServerSettings {
    fn from_row(row: &Row) -> Result<Self> {
        let text = |at: usize| row.cell::<Option<String>>(at);
        Ok(Self {
            unlogged: text(0)?,
            keep: text(1)?.unwrap_or_default(),
            sender_timeout: text(2)?.unwrap_or_default(),
            idle_timeout: text(3)?,
            synchronized: text(4)?,
            work_mem: text(5)?.unwrap_or_default(),
            failover: row.cell(6)?,
            standbys: row.cell(7)?,
            spill_txns: row.cell(8)?,
            is_starting: row.cell(9)?,
        })
    }
}

impl PostgresWal {
    /// Returns advice based on a report and, if known, on the time until the slot is lost
    /// ([`WalReport::lost_in`]). For an adopted table it also lists the weaker guarantees.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    ///
    /// # Cancellation
    /// Safe: it changes nothing.
    pub async fn advice(&self, report: &WalReport, lost_in: Option<Duration>) -> Result<Advice> {
        let store = &self.wal.store;
        let sql = store.names().fill(&format!("SELECT {UNLOGGED}{SETTINGS}"));
        let params = [(&self.slot() as _, Type::TEXT)];
        let rows =
            store.connections().query_often("check the server's settings", &sql, &params).await?;
        let row = only_row(&rows)?;
        let found = ServerSettings::from_row(row)?;
        let halts = self.wal.options.recover == Recover::Halt;
        let reads_messages = self.wal.options.messages.is_some();
        let slot = self.slot();
        let builder = AdviceBuilder { slot, report, lost_in, found: &found, halts, reads_messages };
        let mut weaker = store.adopted_warnings().await?;
        weaker.extend(builder.list_warnings());
        weaker.extend(advise_on_standby_names(store.connections()).await?);
        let mut advice = Advice { attention: builder.list_problems(), weaker };
        if reads_messages {
            self.check_emit_rights(&mut advice).await?;
        }
        Ok(advice)
    }

    /// Adds a notice if every role can forge events by calling `pg_logical_emit_message`, or if the
    /// SQL function `emit` may not call it.
    async fn check_emit_rights(&self, advice: &mut Advice) -> Result<()> {
        let rows = self.wal.store.query("check who may emit messages", EMIT_RIGHTS, &[]).await?;
        let Some(row) = rows.first() else { return Ok(()) };
        let functions: &str = row.cell(0)?;
        let grant = format!("GRANT EXECUTE ON FUNCTION {functions} TO {}", row.cell::<&str>(1)?);
        if row.cell(2)? {
            advice.weaker.push(
                codes::WAL_FORGED_MESSAGES
                    .notice(
                        "PUBLIC may emit messages, so every role that can connect can forge events",
                    )
                    .with_remedy(format!(
                        "as a superuser in this database run: {grant}; REVOKE EXECUTE ON FUNCTION \
                         {functions} FROM PUBLIC"
                    )),
            );
        }
        if !row.cell::<bool>(3)? {
            advice.attention.push(
                codes::WAL_EMIT_RIGHT
                    .notice(
                        "the function emit() fails, because its owner may not call \
                         pg_logical_emit_message",
                    )
                    .with_remedy(format!("as a superuser in this database run: {grant}")),
            );
        }
        Ok(())
    }
}

struct AdviceBuilder<'a> {
    slot: &'a str,
    report: &'a WalReport,
    lost_in: Option<Duration>,
    found: &'a ServerSettings,
    halts: bool,
    reads_messages: bool,
}

impl AdviceBuilder<'_> {
    fn list_problems(&self) -> Vec<Notice> {
        let mut found = Vec::from_iter(self.report.stall.clone());
        found.extend(self.describe_unreadable_slot());
        if self.halts {
            // With `recover = "halt"`, a consumer that the slot has passed gets no events. That is
            // a problem, so it must not get the code `SLOT_PASSED`, which is only a warning.
            found.extend(self.describe_passed_consumers(None));
        }
        // The forecast assumes that nobody reads, so it says nothing about a slot that keeps up.
        let is_behind = self.report.retained_bytes > self.report.safe_bytes.map(|safe| safe / 9);
        if self.report.wal_status.as_deref() == Some("unreserved") {
            found.push(
                codes::SLOT_HEAD_ROOM
                    .notice(format!(
                        "replication slot {} is about to be lost: it holds more log than \
                         max_slot_wal_keep_size ({})",
                        self.slot, self.found.keep
                    ))
                    .with_remedy("start the relay, or raise that setting"),
            );
        } else if let Some(left) = self.lost_in.filter(|left| is_behind && *left < SOON) {
            found.push(
                codes::SLOT_HEAD_ROOM
                    .notice(format!(
                        "replication slot {} will be lost in about {} min at the current write \
                         rate, when it exceeds max_slot_wal_keep_size ({})",
                        self.slot,
                        left.as_secs() / 60,
                        self.found.keep
                    ))
                    .with_remedy(
                        "start the relay, find out why it is behind, or raise that setting",
                    ),
            );
        }
        if let Some(tables) = &self.found.unlogged {
            found.push(describe_unlogged(tables));
        }
        found
    }

    /// Describes why the slot can't be read, if that is so.
    fn describe_unreadable_slot(&self) -> Option<Notice> {
        let slot = self.slot;
        let (effect, remedy) = if self.reads_messages {
            (
                "its unread messages are lost, and each sink halts",
                "to start again, see docs/stores/postgres-slots.md",
            )
        } else if self.halts {
            (
                "the relay does not deliver the missing events while recover = \"halt\"",
                "to deliver them, set recover = \"auto\" and restart the relay",
            )
        } else {
            ("the relay recreates the slot and reads the missing events from the table", "")
        };
        let describe_loss = |state: &str| {
            let problem = format!("replication slot {slot} is {state}; {effect}");
            codes::SLOT_LOST.notice(problem).with_remedy(remedy)
        };
        let known = !self.report.consumers.is_empty();
        match &self.report.slot {
            SlotStatus::Active(_) | SlotStatus::Idle => None,
            SlotStatus::Missing | SlotStatus::Forming if self.found.is_starting => None,
            SlotStatus::Missing => known.then(|| describe_loss("gone")),
            SlotStatus::Lost(why) => Some(describe_loss(&format!("lost ({why})"))),
            SlotStatus::Forming => Some(
                codes::SLOT_FORMING
                    .notice(format!(
                        "replication slot {slot} is being created and waits for older open \
                         transactions in all databases of the server"
                    ))
                    .with_remedy("find them in pg_stat_activity, ordered by xact_start"),
            ),
            SlotStatus::Foreign(why) => Some(
                codes::SLOT_FOREIGN
                    .notice(why.problem())
                    .with_remedy(why.remedy().unwrap_or_default()),
            ),
        }
    }

    /// Describes the consumers whose next events the slot no longer has. Without a usable slot it
    /// returns `None`, because that is reported separately.
    fn describe_passed_consumers(&self, code: Option<&'static Code>) -> Option<Notice> {
        if !matches!(self.report.slot, SlotStatus::Active(_) | SlotStatus::Idle) {
            return None;
        }
        let passed = self.report.consumers.iter().filter(|consumer| consumer.catches_up);
        let names: Vec<_> =
            passed.map(|one| format!("{:?} at {}", one.consumer.as_str(), one.place)).collect();
        let names = (!names.is_empty()).then(|| names.join(" and "))?;
        if self.reads_messages {
            return Some(
                Notice::new(
                    code,
                    format!(
                        "the next messages for {names} are no longer in the slot, and no table has \
                         them"
                    ),
                )
                .with_remedy("if a sink halts, see docs/stores/postgres-slots.md"),
            );
        }
        let next = if self.halts {
            "to allow that, set recover = \"auto\" instead of \"halt\" and restart the relay"
        } else {
            "the relay does that automatically, in the table's order"
        };
        Some(
            Notice::new(
                code,
                format!(
                    "the next events for {names} are no longer in the slot and must be read from \
                     the table"
                ),
            )
            .with_remedy(next),
        )
    }

    fn list_warnings(&self) -> Vec<Notice> {
        let Self { slot, found: settings, .. } = self;
        let mut found = Vec::new();
        if !self.halts {
            found.extend(self.describe_passed_consumers(Some(codes::SLOT_PASSED)));
        }
        let after_loss = if self.reads_messages {
            "unread messages are lost"
        } else {
            "the relay must catch up from the table"
        };
        if settings.keep == "-1" {
            let problem = "max_slot_wal_keep_size is -1, so WAL can fill the server's disk while \
                           no relay reads";
            let remedy =
                format!("give that parameter a limit. If the slot exceeds the limit, {after_loss}");
            found.push(codes::WAL_KEEP_SIZE.notice(problem).with_remedy(remedy));
        }
        if settings.sender_timeout == "0" {
            let problem = "wal_sender_timeout is 0: if a relay's host dies, its slot stays in use \
                           until TCP times out";
            let remedy = "set it, for example to the default of 60s";
            found.push(codes::WAL_SENDER_TIMEOUT.notice(problem).with_remedy(remedy));
        }
        if let Some(timeout) = &settings.idle_timeout {
            found.push(codes::SLOT_IDLE_TIMEOUT.notice(format!(
                "idle_replication_slot_timeout is {timeout}: the server invalidates a slot that \
                 is idle for that long, and then {after_loss}"
            )));
        }
        if settings.standbys && settings.failover == Some(false) {
            found.push(
                codes::SLOT_FAILOVER
                    .notice(format!(
                        "replication slot {slot} is not synchronized to the standbys, so \
                         {after_loss} after a failover"
                    ))
                    .with_remedy(format!(
                        "stop the relay, connect with psql and replication=database in the URL, \
                         and run ALTER_REPLICATION_SLOT {slot} (FAILOVER true)"
                    )),
            );
        }
        let unsynchronized = settings.synchronized.as_deref() == Some("");
        if settings.standbys && settings.failover == Some(true) && unsynchronized {
            let problem = "synchronized_standby_slots is empty, so a failover can lose rows whose \
                           events were already sent";
            let remedy = "list the standbys' physical slots in that setting";
            found.push(codes::SLOT_FAILOVER.notice(problem).with_remedy(remedy));
        }
        if let Some(times) = settings.spill_txns {
            found.push(
                codes::WAL_SPILLS
                    .notice(format!(
                        "the server has spilled {times} transactions to disk because they exceeded \
                         logical_decoding_work_mem ({})",
                        settings.work_mem
                    ))
                    .with_remedy(
                        "raise it for the relay's role: ALTER ROLE … SET logical_decoding_work_mem",
                    ),
            );
        }
        found
    }
}
