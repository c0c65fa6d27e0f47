//! Asks a server for its system identifier, timeline and LSN, and leaves out the values that it
//! refuses to report.
//!
//! A managed service may revoke the WAL and control functions, or let them raise any error.
//! The statements take no locks. They run under any search path, so every name is qualified.

use postrider_core::Result;
use tokio_postgres::Client;

use crate::copies::CopyObservation;
use crate::error::{breaks_connection, failed};
use crate::statement::{ReadCell, only_row, query_rows};

/// The server's start time, in microseconds since 1970. It changes with each restart, and when
/// another server takes over.
pub(crate) const STARTED: &str = "(extract(epoch FROM pg_catalog.pg_postmaster_start_time())
    OPERATOR(pg_catalog.*) 1000000::numeric)::bigint";

/// The values that a server may refuse to report, in the order of [`Facts`]: a name for messages,
/// and the SQL for a primary.
const OPTIONAL: [(&str, &str); 3] = [
    ("system identifier (pg_control_system)", "(pg_catalog.pg_control_system()).system_identifier"),
    (
        "timeline (pg_walfile_name)",
        "pg_catalog.concat('x', pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()))
            ::bit(32)::integer",
    ),
    (
        "log position (pg_current_wal_lsn)",
        "pg_catalog.pg_wal_lsn_diff(pg_catalog.pg_current_wal_lsn(), '0/0')",
    ),
];

/// The SQL for the values of [`OPTIONAL`] on a standby. If one `CASE` held both forms, a primary
/// would need the privilege for these functions too.
const ON_STANDBY: [&str; 3] = [
    OPTIONAL[0].1,
    "(pg_catalog.pg_control_checkpoint()).timeline_id",
    "pg_catalog.pg_wal_lsn_diff(pg_catalog.pg_last_wal_replay_lsn(), '0/0')",
];

/// Whether the system identifier, the timeline and the log position are asked for, or known.
pub(crate) type Facts = [bool; 3];

/// What a server says about itself and the session.
pub(crate) struct Identity {
    pub(crate) observation: CopyObservation,
    pub(crate) is_writable: bool,
    /// The setting `postrider.session`, which each connection sets to a random value at login.
    /// Behind a pooler it is missing, or holds another connection's value.
    pub(crate) session: Option<String>,
    /// Whether the server has the setting `transaction_timeout`, which came with PostgreSQL 17.
    pub(crate) has_transaction_timeout: bool,
}

/// Asks the server who it is. `wanted` selects among its system identifier, timeline and LSN. It
/// takes one round trip on a primary that refuses none of these.
pub(crate) async fn identify(client: &Client, wanted: Facts) -> Result<Identity> {
    let mut facts = [0, 1, 2].map(|at| if wanted[at] { OPTIONAL[at].1 } else { "NULL" });
    let mut is_standby = false;
    let mut has_probed = false;
    loop {
        let answer = query_rows(client, &format_question(facts, is_standby), &[]).await;
        if !has_probed && answer.as_ref().is_err_and(is_withheld) {
            for fact in &mut facts {
                let alone = format_question([*fact, "NULL", "NULL"], is_standby);
                if query_rows(client, &alone, &[]).await.is_err_and(|error| is_withheld(&error)) {
                    *fact = "NULL";
                }
            }
            has_probed = true;
            continue;
        }
        let rows = answer.map_err(failed("check the server"))?;
        let row = only_row(&rows)?;
        if !is_standby && row.cell(7)? {
            facts = [0, 1, 2].map(|at| if wanted[at] { ON_STANDBY[at] } else { "NULL" });
            is_standby = true;
            has_probed = false;
            continue;
        }
        return Ok(Identity {
            observation: CopyObservation {
                system: row.cell(0)?,
                timeline: row.cell(1)?,
                written: row.cell(2)?,
                started: row.cell(6)?,
            },
            is_writable: row.cell(3)?,
            session: row.cell(4)?,
            has_transaction_timeout: row.cell::<Option<&str>>(5)?.is_some(),
        });
    }
}

fn format_question(facts: [&str; 3], is_standby: bool) -> String {
    let [system, timeline, written] = facts.map(|fact| {
        format!("CASE WHEN pg_catalog.pg_is_in_recovery() IS {is_standby} THEN {fact}::bigint END")
    });
    format!(
        "SELECT {system}, {timeline}, {written}, NOT pg_catalog.pg_is_in_recovery()
            AND NOT pg_catalog.current_setting('transaction_read_only')::boolean,
        pg_catalog.current_setting('postrider.session', true),
        pg_catalog.current_setting('transaction_timeout', true), {STARTED},
        pg_catalog.pg_is_in_recovery()"
    )
}

/// Returns whether the server refused the statement for a lasting reason, such as a missing
/// privilege.
fn is_withheld(error: &tokio_postgres::Error) -> bool {
    let is_passing = |code: &str| ["40", "53", "57"].iter().any(|class| code.starts_with(class));
    !breaks_connection(error) && error.code().is_some_and(|code| !is_passing(code.code()))
}

/// Describes which of its system identifier, timeline and LSN the server refuses to report; `None`
/// if all are `known`.
pub(crate) fn describe_withheld(known: Facts) -> Option<String> {
    let missing = OPTIONAL.iter().zip(known).filter(|(_, is_known)| !is_known);
    let names: Vec<_> = missing.map(|((name, _), _)| *name).collect();
    (!names.is_empty()).then(|| format!("the server withholds its {}", names.join(" and its ")))
}
