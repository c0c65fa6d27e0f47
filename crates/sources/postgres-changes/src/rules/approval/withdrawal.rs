//! Withdraws approvals before `init` or `reload` stores new rules.
//!
//! Invariant: what the stored rules no longer send is no longer approved, so an older file can't
//! send it again. A table that a rename has taken out of its entry is sent only while it keeps the
//! hashes and the filter with which it was approved.

use postrider_core::Result;

use super::{Approval, opening};
use crate::catalog::{self, history};
use crate::edition::Edition;
use crate::publication::{member, selection};
use crate::shared::RuleContext;

/// Narrows the approval of each published table to what the rules send of it.
pub(crate) async fn withdraw_approvals(context: &RuleContext<'_>) -> Result<()> {
    let RuleContext { connections, names, config, rules, .. } = *context;
    if !context.protects() {
        return Ok(());
    }
    let publications = config.list_publications();
    let ids = Vec::from_iter(member::list_present(connections, &publications).await?.into_keys());
    let (chosen, _) =
        selection::choose(context, Some(names), &Edition::read(context).await?).await?;
    let histories = history::read(connections, Some(names), &ids).await?;
    let published = catalog::describe(connections, &ids, &publications).await?;
    let at = opening::read_log_end(connections).await?;
    let mut approvals = Vec::new();
    for info in &published {
        let Some(history) = histories.get(&info.id) else { continue };
        let chosen = chosen.get(&info.id);
        let is_exact = chosen.is_some_and(|it| it.is_exact);
        let former = history.approvals.find_former_entry(&info.name()).filter(|_| !is_exact);
        // A relay finds the rule of a renamed table by its former name.
        let rule = chosen.map(|it| &it.rule).or_else(|| rules.find(&[&former?.entry]));
        let Some((rule, old)) = rule.zip(history.approvals.latest()) else { continue };
        let mut new = Approval::new(info, rule, &history.past).keep_only(old);
        if let Some(former) = former {
            new.columns.retain(|_| former.is_kept_by(rule));
            new.protection = Some(former.clone());
        }
        approvals.extend(history.approvals.add(at, new).map(|all| (info.id, all)));
    }
    history::store(connections, names, "approved", &approvals).await
}
