//! Runs `init` for the tables, for a person or for a relay that starts with `--init`.
//!
//! Invariant: only a person's `init` publishes or approves a table that a relay may not publish by
//! itself (see `held_back`). It approves no more than it has reported to that person.

use std::sync::Arc;

use postrider_core::{Error, Result};
use postrider_postgres_session::{ReadCell, only_row};

use crate::catalog::history;
use crate::config::{ChangesConfig, TableConfig, TableConfigs};
use crate::publication::matched::MatchedTable;
use crate::publication::{held_back, script};
use crate::rules::approval::{self, Approval, Approvals};
use crate::rules::{past, stored_rules};
use crate::shared::{RuleContext, SharedState};

/// How many times `init` tries, if tables change between planning and running.
const ATTEMPTS: usize = 3;

/// Who runs `init`.
#[derive(Clone, Copy)]
pub(crate) enum Actor<'a> {
    /// A person, who thereby approves tables and columns that a relay may not start to send by
    /// itself, such as new ones with `strict`.
    Person {
        /// The tables that the person has named. If there are any, only they are approved.
        tables: &'a [String],
        /// Gets each table and its columns before they are approved.
        report: &'a (dyn Fn(String) + Sync),
    },
    Relay,
}

impl<'a> Actor<'a> {
    /// Returns where to report the table's approval, or `None` if this `init` does not approve it.
    fn find_approver(
        self,
        config: &ChangesConfig,
        table: &MatchedTable,
    ) -> Option<&'a (dyn Fn(String) + Sync)> {
        let Self::Person { tables, report } = self else { return None };
        let is_for_all = tables.is_empty() && !config.approve_by_name;
        (is_for_all || tables.iter().any(|name| is_named(table, name))).then_some(report)
    }

    /// Refuses a name that is probably misspelt. An excluded table is accepted, and stays excluded.
    fn check_names(self, matched: &[MatchedTable], exclude: &[String]) -> Result<()> {
        let Self::Person { tables, .. } = self else { return Ok(()) };
        let is_known = |name: &String| {
            matched.iter().any(|table| is_named(table, name))
                || exclude.iter().any(|pattern| TableConfig::new(pattern).is_match(name))
        };
        let Some(name) = tables.iter().find(|name| !is_known(name)) else { return Ok(()) };
        Err(Error::permanent(format!("can't approve {name:?}: the entries capture no such table"))
            .with_remedy("give each table's name as postrider init --tables shows it"))
    }
}

fn is_named(MatchedTable { info, .. }: &MatchedTable, name: &str) -> bool {
    info.name() == name || info.schema == "public" && info.table == name
}

/// Plans and runs `init`. After a failure, what was committed stays, and another run does the rest.
pub(crate) async fn run(shared: &SharedState, actor: Actor<'_>) -> Result<()> {
    let rules = shared.rules();
    let mut attempt = 1;
    loop {
        match try_once(shared, &rules, actor).await {
            Err(error) if script::is_outdated(&error) && attempt < ATTEMPTS => attempt += 1,
            done => return done.map_err(script::explain),
        }
    }
}

async fn try_once(shared: &SharedState, rules: &Arc<TableConfigs>, actor: Actor<'_>) -> Result<()> {
    let context = shared.with_rules(rules);
    let RuleContext { connections, names, config, .. } = context;
    let stored = stored_rules::find(&context).await?;
    let is_first = stored.is_none();
    let was_strict = stored.is_some_and(|stored| stored.is_strict());
    let store = context.plan_store().await?;
    past::record(&shared.with_rules(rules)).await?;
    let mut selection = context.select_for_init().await?;
    actor.check_names(&selection.matched, &context.exclude)?;
    let mut approvals = Vec::new();
    match actor {
        // The last `init` or `reload` stored `strict = true`. A relay's start must not loosen that,
        // whatever its configuration file says.
        Actor::Relay if was_strict => return Ok(()),
        // In strict mode, a relay's start stores the rules but leaves every table as it is.
        Actor::Relay if config.strict => {
            selection.matched.clear();
            selection.unwanted.clear();
        }
        Actor::Person { .. } if config.strict => {
            approvals = keep_approved(shared, actor, &mut selection.matched).await?;
        }
        // Without strict mode, the first `init` holds nothing back.
        _ if is_first => {}
        _ => remove_held_back(shared, rules, actor, &mut selection.matched).await?,
    }
    let script = context.build_init(store, &selection).await?;
    // The approvals are stored first, so that a table is never published without its approval.
    history::store(connections, names, "approved", &approvals).await?;
    script.run(connections).await?;
    shared.record_stored(rules);
    Ok(())
}

/// Approves the tables that `actor` may approve, and keeps in `matched` only the tables that have
/// an approval. Returns the approvals to store.
async fn keep_approved(
    shared: &SharedState,
    actor: Actor<'_>,
    matched: &mut Vec<MatchedTable>,
) -> Result<Vec<(u32, Approvals)>> {
    // The LSN is read after the tables' columns, which the rule of approval relies on.
    let at = read_log_end(shared).await?;
    let mut approvals = Vec::new();
    for table in std::mem::take(matched) {
        let approver = actor.find_approver(&shared.config, &table);
        approvals.extend(approve(&table, at, approver));
        if approver.is_some() || !table.chosen.history.approvals.is_empty() {
            matched.push(table);
        }
    }
    Ok(approvals)
}

/// Removes from `matched` the tables that are held back, unless `actor` approves them.
async fn remove_held_back(
    shared: &SharedState,
    rules: &TableConfigs,
    actor: Actor<'_>,
    matched: &mut Vec<MatchedTable>,
) -> Result<()> {
    for table in std::mem::take(matched) {
        if let Some(reason) = held_back::find_reason(shared, &table, rules).await? {
            let Some(report) = actor.find_approver(&shared.config, &table) else { continue };
            let columns = Approval::new(&table).list_new(&Approvals::default());
            let subject = approval::describe(&table.info.name(), &columns);
            report(format!("{subject}, although {reason}"));
        }
        matched.push(table);
    }
    Ok(())
}

async fn read_log_end(shared: &SharedState) -> Result<u64> {
    let sql = "SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint";
    let rows = shared.store.connections().query("read the log's end", sql, &[]).await?;
    Ok(only_row(&rows)?.cell::<i64>(0)?.cast_unsigned())
}

/// Approves the columns that the table sends now, as of the LSN `at`, and reports new ones to
/// `approver`. Returns the approvals to store, or `None` if the latest approval is the same or new
/// columns have no approver.
fn approve(
    table: &MatchedTable,
    at: u64,
    approver: Option<&(dyn Fn(String) + Sync)>,
) -> Option<(u32, Approvals)> {
    let old = &table.chosen.history.approvals;
    let new = Approval::new(table);
    let columns = new.list_new(old);
    if !columns.is_empty() || old.is_empty() {
        approver?(approval::describe(&table.info.name(), &columns));
    }
    Some((table.info.id, old.add(at, new)?))
}
