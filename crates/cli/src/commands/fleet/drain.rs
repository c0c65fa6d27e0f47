//! `resume --relay`, which searches several routes or a fleet for the drained relay.
//!
//! Invariant: only the named relay's drain is ended, so the search needs no confirmation.

use anyhow::Result;
use postrider_adapter::text::escape;
use postrider_core::{Control, Notice, RelayId};
use postrider_host::config::{Config, Deployment};
use postrider_host::control::Operator;
use postrider_host::open;

use crate::args::control::PauseArgs;
use crate::commands::action::TIMEOUT;
use crate::commands::members::Members;
use crate::output::print_note;

/// Ends a relay's drain in the control database, or else in the route or member that has it. The
/// relay's own message cannot name that member. Returns the drains that have ended.
///
/// # Errors
/// When the single database or the control database fails, or the members can't be listed.
pub(crate) async fn end_drain(
    deployment: &Deployment,
    control: Option<&Config>,
    relay: &RelayId,
    args: &PauseArgs,
) -> Result<Vec<Control>> {
    let end = async |config: &Config| -> Result<Option<Control>> {
        let opened = open(config).await?;
        let operator = Operator::from_local_user(&opened, config, args.why.reason.as_deref());
        let was_drained = operator.resume_relay(relay).await?;
        Ok(was_drained
            .then(|| Control::Drain { group: config.group.clone(), relay: relay.clone() }))
    };
    // With a single database there is nothing to search, and its failure is the command's.
    if let Deployment::Single(config) = deployment {
        return Ok(Vec::from_iter(end(config).await?));
    }
    if let Some(control) = control
        && let Some(drain) = end(control).await?
    {
        return Ok(vec![drain]);
    }
    let mut ended = Vec::new();
    let report = |name: &str, result: Result<Option<Control>, Notice>| match result {
        Ok(drain) => ended.extend(drain),
        Err(why) => {
            let text = format!("{name} could not be searched: {why}");
            print_note(&format!("warning: {}", escape(&text)));
        }
    };
    Members::list(deployment).await?.visit(&args.selection.visit, TIMEOUT, end, report).await;
    Ok(ended)
}
