//! Compares the `[[source.table]]` rules with the database's tables and with the publications.

use std::collections::HashMap;

use postrider_core::{ErrorKind, Notice, Result};

use crate::catalog::{self, history};
use crate::config::{TableConfig, TableConfigs};
use crate::edition::Edition;
use crate::publication::key_advice::Partitions;
use crate::publication::matched::MatchedTable;
use crate::publication::member::{self, PresentMember};
use crate::publication::selection::{
    self, ChosenTable, UncapturedKind, UncapturedTable, unfit_error,
};
use crate::publication::{PublicationInfo, held_back, read_publications};
use crate::shared::{RuleContext, SharedState};
use crate::table::row_key::has_old_rows;
use crate::{codes, filter};

/// Which tables `RuleContext::select` compares with the `[[source.table]]` rules.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// The tables that are not in the publication of all operations, or have a column list or row
    /// filter there.
    Incomplete,
}

/// The result of comparing the `[[source.table]]` rules with the database's tables.
pub(crate) struct Selection {
    /// The tables that can be published, sorted by name.
    pub(crate) matched: Vec<MatchedTable>,
    /// The tables that are missing or do not fit their `[[source.table]]` rule. One that is
    /// published already stays published.
    pub(super) refused: Vec<UncapturedTable>,
    /// Each published table, matched or refused, with its columns that lack an approval.
    pub(crate) waiting: Vec<(String, Vec<String>)>,
    /// The published tables that the settings no longer ask for.
    pub(crate) unwanted: Vec<u32>,
    pub(super) present: HashMap<u32, Vec<PresentMember>>,
    pub(super) publications: Vec<PublicationInfo>,
    pub(super) version: i32,
    pub(super) edition: Edition,
}

impl Selection {
    /// Returns every table that a `[[source.table]]` rule asks for and that is not captured as
    /// configured.
    pub(crate) fn list_uncaptured(
        &self,
        shared: &SharedState,
        rules: &TableConfigs,
    ) -> Vec<UncapturedTable> {
        let mut all = self.refused.clone();
        for table in self.matched.iter().filter(|it| it.present != Some(it.wanted)) {
            let problem = match held_back::find_reason(shared, table, rules) {
                Some(reason) => Notice::new(None, format!("{}: {reason}", held_back::PROBLEM))
                    .with_remedy(held_back::format_remedy(&table.info.name())),
                None => Notice::new(None, "is not published as configured, so changes are missed")
                    .with_remedy("run postrider init as the table's owner"),
            };
            all.push(UncapturedTable::unpublished(&table.info, table.chosen.is_exact, problem));
        }
        all
    }

    pub(super) fn list_present(&self, id: u32) -> &[PresentMember] {
        self.present.get(&id).map_or(&[], Vec::as_slice)
    }

    pub(super) fn has_relay_filters(&self) -> bool {
        self.publications.iter().any(|found| found.has_relay_filters)
    }
}

impl RuleContext<'_> {
    /// Compares the `[[source.table]]` rules with the database's tables. A table that does not fit
    /// is listed in the result, and causes no error.
    pub(crate) async fn select(&self, scope: Scope) -> Result<Selection> {
        let Self { connections, names, config, .. } = *self;
        let publications = read_publications(self).await?;
        let stored = history::has_records(connections, names).await?.then_some(names);
        let present = member::list_present(connections, &config.list_publications()).await?;
        let edition = Edition::read(self).await?;
        let (chosen, refused) = selection::choose(self, stored, &edition).await?;
        let is_unwanted = |id: &u32| scope == Scope::All && !chosen.contains_key(id);
        let mut selection = Selection {
            matched: Vec::new(),
            refused,
            waiting: Vec::new(),
            unwanted: present.keys().copied().filter(is_unwanted).collect(),
            present,
            version: publications.first().map_or(0, |found| found.version),
            publications,
            edition,
        };
        selection.unwanted.sort_unstable();
        self.sort_chosen(chosen, scope, &mut selection).await?;
        Ok(selection)
    }

    /// Adds each chosen table within `scope` to the selection, as matched or as refused.
    async fn sort_chosen(
        &self,
        mut chosen: HashMap<u32, ChosenTable>,
        scope: Scope,
        selection: &mut Selection,
    ) -> Result<()> {
        let Self { connections, config, .. } = *self;
        let is_in_scope = |id: &u32| {
            scope == Scope::All || selection.list_present(*id).iter().all(PresentMember::is_limited)
        };
        let ids: Vec<u32> = chosen.keys().copied().filter(is_in_scope).collect();
        let tables = catalog::describe(connections, &ids, &config.list_publications()).await?;
        let partitions = Partitions::read(connections, &tables).await?;
        for info in tables {
            let Some(chosen) = chosen.remove(&info.id) else { continue };
            let name = info.name();
            let is_exact = chosen.is_exact;
            let kind = UncapturedKind::of(&info);
            let lacks_identity = kind == UncapturedKind::Unpublished
                && !info.has_identity
                && has_old_rows(&chosen.rule);
            if info.publication.is_some() {
                selection.waiting.push((name.clone(), chosen.list_waiting(&info)));
            }
            let mut member = self.choose_member(info, chosen, selection, &partitions);
            // Checking a filter costs queries, so the frequent, incomplete comparison skips it for
            // a table that is published as wanted.
            if let Ok(one) = &member
                && (scope == Scope::All || one.present != Some(one.wanted))
                && let Some(problem) =
                    filter::find_problem(connections, &one.info, &one.chosen.rule).await?
            {
                member = Err(problem);
            }
            match member {
                Ok(matched) => selection.matched.push(matched),
                Err(problem) => {
                    let unfit = UncapturedTable::unfit(&name, kind, is_exact, problem);
                    selection.refused.push(UncapturedTable { lacks_identity, ..unfit });
                }
            }
        }
        Ok(())
    }

    /// Compares all tables, and fails if one that a rule names exactly can't be captured.
    pub(super) async fn select_for_init(&self) -> Result<Selection> {
        let selection = self.select(Scope::All).await?;
        if let Some(refused) = selection.refused.iter().find(|one| one.is_exact) {
            return Err(refused
                .problem
                .to_error(ErrorKind::Permanent)
                .with_code(codes::TABLES_ENTRY));
        }
        Ok(selection)
    }

    /// Refuses a filter that the `former` rules lack, and that does not fit one of its tables.
    pub(crate) async fn check_new_filters(&self, former: &TableConfigs) -> Result<()> {
        let Self { connections, names, config, rules, .. } = *self;
        let is_new = |rule: &TableConfig| {
            let is_same = |old: &TableConfig| old.name == rule.name && old.filter == rule.filter;
            rule.filter.is_some() && !former.0.iter().any(is_same)
        };
        if !rules.0.iter().any(is_new) {
            return Ok(());
        }
        let edition = Edition::read(self).await?;
        let (mut chosen, _) = selection::choose(self, Some(names), &edition).await?;
        chosen.retain(|_, table| is_new(&table.rule));
        let ids: Vec<u32> = chosen.keys().copied().collect();
        for info in catalog::describe(connections, &ids, &config.list_publications()).await? {
            let Some(table) = chosen.get(&info.id) else { continue };
            if let Some(problem) = filter::find_problem(connections, &info, &table.rule).await? {
                return Err(unfit_error(&info.name(), problem));
            }
        }
        Ok(())
    }
}
