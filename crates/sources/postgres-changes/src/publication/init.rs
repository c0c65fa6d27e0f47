//! Runs `init` for the tables, for a person or for a relay that starts with `--init`.
//!
//! Invariant: once a source protects anything, only a person's `init` approves or publishes a table
//! (see `held_back`). It approves no more than it has reported to that person.

use std::sync::Arc;

use postrider_core::{Error, ErrorKind, Result};
use postrider_postgres_session::ReadCell;
use tokio::time::{Instant, sleep_until};

use crate::catalog::history;
use crate::config::TableConfigs;
use crate::publication::comparison::Selection;
use crate::publication::held_back::{self, Approver};
use crate::publication::matched::MatchedTable;
use crate::publication::script;
use crate::rules::approval::opening::{self, NamedTables};
use crate::rules::approval::{self, Approvals};
use crate::rules::{is_any_like, is_like, past, stored_rules};
use crate::shared::{RuleContext, SharedState};

/// How many times `init` tries, if tables change between planning and running.
const ATTEMPTS: usize = 3;

/// Whether this role is a member of the owner of Postrider's tables. It locks nothing.
const OWNS_RECORDS: &str = "SELECT pg_has_role(relowner, 'USAGE') FROM pg_class
    WHERE relnamespace = to_regnamespace({schema_ident_text}) AND relname = 'change_setup'";

/// Who runs `init`.
#[derive(Clone, Copy)]
pub(crate) enum Actor<'a> {
    /// A person, who can approve tables and columns.
    Person {
        /// The names or patterns of the tables of which everything is approved.
        tables: &'a [String],
        /// Gets each table and its columns before they are approved.
        report: &'a (dyn Fn(String) + Sync),
    },
    Relay,
}

impl Actor<'_> {
    fn approves(self, table: &MatchedTable) -> bool {
        matches!(self, Self::Person { tables, .. } if tables.iter().any(|it| is_named(table, it)))
    }

    /// Refuses a name that is probably misspelt. An excluded table is accepted, and stays excluded.
    fn check_names(self, selection: &Selection, exclude: &[String]) -> Result<()> {
        let Self::Person { tables, .. } = self else { return Ok(()) };
        let is_known = |name: &String| {
            selection.matched.iter().any(|table| is_named(table, name))
                || is_any_like(exclude, name)
        };
        let Some(name) = tables.iter().find(|name| !is_known(name)) else { return Ok(()) };
        if let Some(refused) = selection.refused.iter().find(|it| is_like(name, &it.table)) {
            return Err(refused.problem.to_error(ErrorKind::Permanent));
        }
        Err(Error::permanent(format!("can't approve {name:?}: the entries capture no such table"))
            .with_remedy("give each table's name as postrider init --tables shows it"))
    }
}

fn is_named(MatchedTable { info, .. }: &MatchedTable, name: &str) -> bool {
    is_like(name, &info.name()) || info.schema == "public" && is_like(name, &info.table)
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
    let was_protected = stored_rules::find(&context).await?.is_some_and(|it| it.protects());
    let is_relay = matches!(actor, Actor::Relay);
    // A relay's start must not loosen the stored rules, whatever its configuration file says.
    if is_relay && was_protected {
        return Ok(());
    }
    let store = context.plan_store(false).await?;
    past::record(&context).await?;
    let mut selection = context.select_for_init().await?;
    actor.check_names(&selection, &context.exclude)?;
    opening::approve_published(&context).await?;
    held_back::refuse_release(&context, |table| actor.approves(table)).await?;
    let mut approvals = Vec::new();
    let mut named = None;
    if context.protects() {
        approval::withdraw_approvals(&context).await?;
        selection = context.select_for_init().await?;
        let known = NamedTables::read(&context).await?;
        let approver = Approver::new(&context, known, &selection.matched).await?;
        if is_relay && (config.strict || !approver.is_first) {
            // The rules are stored, and every table stays as it is.
            selection.matched.clear();
            selection.unwanted.clear();
        } else {
            // The LSN is read after the tables' columns, which the rule of approval relies on.
            let at = opening::read_log_end(connections).await?;
            let rows = shared.store.query("check the role", OWNS_RECORDS, &[]).await?;
            let owns_records = rows.first().map(|row| row.cell(0)).transpose()? == Some(true);
            let grant = Grant { actor, approver: &approver, at, owns_records };
            approvals = grant.keep_approved(&mut selection.matched)?;
            named = Some(approver.list_named(rules));
        }
    }
    let script = context.build_init(store, &selection).await?;
    // The approvals are stored first, so that a table is never published without its approval.
    history::store(connections, names, "approved", &approvals).await?;
    if let Some(named) = named {
        named.store(&context).await?;
    }
    let noticed_at = Instant::now() + approval::REFUSAL_TTL;
    script.run(connections).await?;
    shared.record_stored(rules);
    if approvals.iter().any(|(_, all)| all.list_starts().next().is_some()) {
        sleep_until(noticed_at).await;
    }
    Ok(())
}

/// Who approves, and as of which LSN.
struct Grant<'a> {
    actor: Actor<'a>,
    approver: &'a Approver,
    at: u64,
    /// Whether the role owns Postrider's tables. Any other role may approve only its own tables.
    owns_records: bool,
}

impl Grant<'_> {
    /// Approves what the actor may approve, and keeps in `matched` only the tables that then have
    /// an approval. Returns the approvals to store.
    fn keep_approved(&self, matched: &mut Vec<MatchedTable>) -> Result<Vec<(u32, Approvals)>> {
        let mut approvals = Vec::new();
        let mut reports = Vec::new();
        for table in std::mem::take(matched) {
            let is_named = self.actor.approves(&table);
            let new =
                if is_named { Some(table.approve_all()) } else { self.approver.approve(&table) };
            let Some(new) = new else { continue };
            let columns = table.list_added(&new);
            if !columns.is_empty() {
                let text = approval::describe(&table.info.name(), &columns);
                if !self.owns_records && !table.chosen.can_publish {
                    return Err(Error::permanent(format!("this role may not approve {text}"))
                        .with_remedy("run postrider init as the table's owner"));
                }
                reports.push(text);
            }
            let all = table.chosen.history.approvals.add(self.at, new);
            approvals.extend(all.map(|all| (table.info.id, all)));
            matched.push(table);
        }
        if let Actor::Person { report, .. } = self.actor {
            reports.into_iter().for_each(report);
        }
        Ok(approvals)
    }
}
