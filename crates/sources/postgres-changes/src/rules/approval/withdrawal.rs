//! Withdraws approvals before `init` or `reload` stores new rules, or after a script has.
//!
//! Invariant: what the stored rules no longer send is no longer approved, so an older file can't
//! send it again. A column that was approved as a hash is not approved in clear text. A table that
//! a rename has taken out of its entry is approved only while it keeps that entry's filter.

use postrider_core::Result;

use super::{Approval, opening};
use crate::catalog::{self, history};
use crate::config::TableConfig;
use crate::edition::Edition;
use crate::publication::{member, selection};
use crate::rules::entry_checks::list_tables;
use crate::rules::is_any_like;
use crate::rules::matching::is_excluded;
use crate::rules::stored_rules::hash_filter;
use crate::shared::RuleContext;

/// Narrows the approval of each published or excluded table to what the rules send of it.
pub(crate) async fn withdraw_approvals(context: &RuleContext<'_>) -> Result<()> {
    let RuleContext { connections, names, config, rules, .. } = *context;
    if !context.protects() {
        return Ok(());
    }
    let publications = config.list_publications();
    let mut ids =
        Vec::from_iter(member::list_present(connections, &publications).await?.into_keys());
    // A script has already taken the excluded tables out of the publications.
    let mut excluded = list_tables(context).await?;
    excluded.retain(|it| is_any_like(&context.exclude, &it.name) && !ids.contains(&it.id));
    ids.extend(excluded.iter().map(|table| table.id));
    let (chosen, _) =
        selection::choose(context, Some(names), &Edition::read(context).await?).await?;
    let histories = history::read(connections, Some(names), &ids).await?;
    let tables = catalog::describe(connections, &ids, &publications).await?;
    let at = opening::read_log_end(connections).await?;
    let any_rule = TableConfig::new("*.*");
    let mut approvals = Vec::new();
    for info in &tables {
        let Some(history) = histories.get(&info.id) else { continue };
        let chosen = chosen.get(&info.id);
        let is_exact = chosen.is_some_and(|it| it.is_exact);
        let name = info.name();
        let former = history.approvals.find_former_filter(&name).filter(|_| !is_exact);
        let Some(old) = history.approvals.latest() else { continue };
        // A relay finds the rule of a renamed table by its former name.
        let former_rule = || history.past.names.iter().find_map(|name| rules.find(&[name]));
        let is_excluded = is_excluded(&context.exclude, &[&name], history);
        let rule = chosen.map(|it| &it.rule).or_else(former_rule);
        let Some(rule) = rule.or(is_excluded.then_some(&any_rule)) else { continue };
        let mut new = Approval::new(info, rule, history).keep_only(old);
        let filter = rule.filter.as_deref().map(hash_filter);
        if is_excluded || former.is_some_and(|former| Some(&former.hash) != filter.as_ref()) {
            new.columns.clear();
        }
        new.filter = former.cloned().or(new.filter);
        approvals.extend(history.approvals.add(at, new).map(|all| (info.id, all)));
    }
    history::store(connections, names, "approved", &approvals).await
}
