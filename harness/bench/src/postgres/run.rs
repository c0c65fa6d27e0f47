//! Runs `cargo xtask bench postgres-feed`.

use anyhow::Result;

use super::server::{BenchServer, WalLevel};
use super::{Args, BenchSettings, adopted, drain, held, idle, instructions, prune, writer};
use crate::figure::Report;
use crate::fixtures::build_runtime;

pub(crate) fn run(report: &mut Report, args: &Args, runs: usize, smoke: bool) -> Result<()> {
    let setting = BenchSettings {
        runs: if smoke { 1 } else { runs },
        smoke,
        held_seconds: args.held_seconds,
        prune_rows: args.prune_rows,
    };
    let measured = BenchServer::launch(args.postgres.into(), WalLevel::Replica)?;
    build_runtime()?.block_on(async {
        if drain::WAYS.iter().any(|(_, figure, _)| report.begin_if_selected(figure)) {
            drain::measure(report, &measured, &setting).await?;
        }
        if report.begin_if_selected("idle") {
            idle::measure(report, &measured, &setting).await?;
        }
        if report.begin_if_selected("writer") {
            writer::measure(report, &measured, &setting).await?;
        }
        if !smoke && report.begin_if_selected("instructions") {
            instructions::measure(report, args.postgres.into()).await?;
        }
        if report.begin_if_selected("held open") {
            held::measure(report, &measured, &setting).await?;
        }
        if report.begin_if_selected("prune") {
            prune::measure(report, &measured, &setting).await?;
        }
        if report.begin_if_selected("adopted") {
            adopted::measure(report, &measured, &setting).await?;
        }
        Ok(())
    })
}
