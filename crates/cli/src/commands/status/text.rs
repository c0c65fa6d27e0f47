//! Prints the status for people.

use std::collections::HashSet;

use anyhow::Result;
use postrider_adapter::OpenSource;
use postrider_adapter::text::{escape, format_duration, format_time};
use postrider_host::serve::ReaderConfig;

use super::{Head, StatusSnapshot};
use crate::commands::log_status;
use crate::output::{Cell, Output, TextStyle};

impl StatusSnapshot {
    /// Prints one line with the number of warnings and the totals of all consumers.
    pub(super) fn print_summary(&self, warnings: usize, output: Output) -> Result<()> {
        let verdict = match warnings {
            0 => output.paint(TextStyle::Good, "no warnings"),
            1 => output.paint(TextStyle::Warn, "1 warning below"),
            _ => output.paint(TextStyle::Warn, format!("{warnings} warnings below")),
        };
        let held = self.progress.leases.iter().filter(|lease| !lease.remaining.is_zero());
        let relays: HashSet<_> = held.map(|lease| &lease.holder).collect();
        let totals = self.progress.sum_by_consumer();
        let lags = totals.values().map(|total| total.find_lag(self.progress.now));
        let lag = lags.max_by_key(|lag| lag.unwrap_or(std::time::Duration::MAX));
        let events = lag.map_or("no sink has run yet".to_owned(), |lag| {
            let pending: u64 = totals.values().map(|total| total.pending).sum();
            let parked: u64 = totals.values().map(|total| total.parked).sum();
            let backlog = match &self.log {
                Some(log) if !self.is_counted => log_status::summarise(log),
                _ => {
                    let lag = lag.map_or("unknown".to_owned(), format_duration);
                    format!("pending {pending}, lag {lag}")
                }
            };
            format!("{backlog}, dead letters {parked}")
        });
        Ok(output.print_line(format!("{verdict}: active relays {}, {events}", relays.len()))?)
    }

    pub(super) fn print(&self, opened: &OpenSource, output: Output) -> Result<()> {
        output.print_line(format!(
            "{}, schema version {}, group {}",
            output.paint(TextStyle::Strong, opened.shown.as_str()),
            opened.schema_version,
            escape(self.progress.group.as_str())
        ))?;
        output.print_line("")?;
        self.print_consumers(output)?;
        output.print_line("")?;
        let rows = self.heads.iter().map(|Head { partition, shown, is_closed, .. }| {
            let lease =
                self.progress.leases.iter().find(|lease| lease.partition.as_str() == partition);
            let held = lease.filter(|lease| !lease.remaining.is_zero());
            let left = held.map_or("-".to_owned(), |lease| format_duration(lease.remaining));
            let epoch = lease.map_or("-".to_owned(), |lease| lease.epoch.get().to_string());
            vec![
                Cell::plain(partition),
                Cell::plain(if *is_closed { "closed" } else { shown }),
                Cell::plain(epoch),
                Cell::plain(left),
                Cell::plain(held.map_or("-", |lease| lease.holder.as_str())),
            ]
        });
        output.print_table(
            &["PARTITION", "HEAD", "EPOCH", "LEASE", "HELD BY"],
            &rows.collect::<Vec<_>>(),
        )?;
        if let Some(later) = self.progress.later
            && let Some(due) = later.next_due_at.map(format_time)
        {
            let events = later.waiting;
            output
                .print_line(format!("\nevents for later: {events}; the first is due at {due}"))?;
        }
        match &self.log {
            Some(log) if self.is_counted => Ok(log_status::print(log, &self.mirrors, output)?),
            Some(log) => Ok(log_status::print_sinks(log, output)?),
            None => Ok(()),
        }
    }

    fn print_consumers(&self, output: Output) -> Result<()> {
        let totals = self.progress.sum_by_consumer();
        let has_filtered = totals.values().any(|total| total.filtered > 0);
        let rows = totals.iter().map(|(name, total)| {
            let style = if total.parked > 0 { TextStyle::Bad } else { TextStyle::Good };
            let lag = total.find_lag(self.progress.now).filter(|_| self.is_counted);
            let mut row = vec![
                Cell::plain(name.as_str()),
                Cell::number_or_dash((!ReaderConfig::is_consumer(name)).then_some(total.published)),
                Cell::styled(total.parked.to_string(), style),
                Cell::number(total.dropped),
                Cell::number_or_dash(self.is_counted.then_some(total.pending)),
                Cell::number_or_dash(self.has_totals(name).then(|| total.appended())),
                Cell::plain(lag.map_or("-".to_owned(), format_duration)),
                Cell::plain(format_time(total.moved)),
            ];
            row.extend(has_filtered.then(|| Cell::number(total.filtered)));
            row
        });
        let mut heading = vec![
            "SINK",
            "PUBLISHED",
            "DEAD LETTERS",
            "DROPPED",
            "PENDING",
            "APPENDED",
            "LAG",
            "CHECKPOINT",
        ];
        heading.extend(has_filtered.then_some("FILTERED"));
        Ok(output.print_table(&heading, &rows.collect::<Vec<_>>())?)
    }
}
