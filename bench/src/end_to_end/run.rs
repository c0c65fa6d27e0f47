//! Runs `cargo xtask bench end-to-end`.
//!
//! What lives here: the order of the figures. What does not: measuring them.

use anyhow::Result;

use crate::figure::Report;
use crate::postgres::server::{Measured, WalLevel};
use crate::world::runtime;

use super::peer::Peer;
use super::{Args, Setting, drain, latency, peer};

pub(crate) fn run(report: &mut Report, args: &Args, runs: usize, smoke: bool) -> Result<()> {
    let setting = Setting {
        runs: if smoke { 1 } else { runs },
        smoke,
        events: if smoke { args.events.min(5_000) } else { args.events },
        peer: Peer::find(args.peer.clone()),
    };
    if setting.peer.is_none() {
        eprintln!("{}", peer::NOT_INSTALLED);
    }
    let measured = Measured::launch(args.postgres.into(), WalLevel::Logical)?;
    runtime()?.block_on(async {
        for place in drain::PLACES {
            if report.wants(place.figure) {
                drain::measure(report, &measured, &setting, place).await?;
            }
        }
        if report.wants(latency::FIGURE) {
            latency::measure(report, &measured, &setting).await?;
        }
        Ok(())
    })
}
