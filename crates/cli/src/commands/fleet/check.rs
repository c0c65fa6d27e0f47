//! `config check` for several routes or a fleet.
//!
//! Invariant: no server is contacted, so members that come from a query are not checked.

use anyhow::Result;
use postrider_core::Notice;
use postrider_host::config::{Deployment, summarize_problems};
use postrider_settings::{Lookup, Problem, Problems};

use crate::commands::members::Members;
use crate::commands::prepare::block_on;

/// Checks the members' files, if the fleet lists its members in a folder. Returns a short
/// description, such as `routes a, b` or `a fleet of 40 members`.
///
/// # Errors
/// When the folder can't be read, or any member is invalid.
pub(crate) fn check_members(deployment: &Deployment, lookup: Lookup) -> Result<String> {
    let Deployment::Fleet(fleet) = deployment else {
        let names: Vec<_> = deployment.configs().iter().filter_map(|one| one.route()).collect();
        return Ok(format!("routes {}", names.join(", ")));
    };
    if fleet.settings.folder.is_none() || lookup == Lookup::Leave {
        return Ok("a fleet; to check its members, run postrider doctor".to_owned());
    }
    let file = &deployment.process().file;
    let members = block_on(Members::list(deployment)).map_err(|error| {
        Problems::new(
            file,
            vec![fleet.section.refuse("folder", Notice::from(format!("{error:#}")))],
        )
    })?;
    let mut problems = Vec::new();
    // Keep the first member's sinks alive, so that the other members reuse their clients.
    let mut first = None;
    for (name, entry) in &members.entries {
        let config = entry.configure();
        match config.and_then(|one| one.build_sinks().map_err(|all| summarize_problems(&all))) {
            Ok(sinks) => first = first.or(Some(sinks)),
            Err(why) => {
                // The problem names no setting. If the configuration comes from the environment,
                // any name would be shown as an environment variable, and a member has none.
                problems.push(Problem::of_file(format!("member {name:?}: {why}").into()));
            }
        }
    }
    Problems::check(file, problems)?;
    Ok(format!("a fleet of {}", members.describe_count()))
}
