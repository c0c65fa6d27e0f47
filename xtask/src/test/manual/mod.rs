//! The step `manual`: what the last release's manual shows still works, or has an upgrade step.
//!
//! The release's files come from git. The step `programs` compiles its Rust programs, and the kit
//! runs its pages for the other languages.

mod names;
mod upgrade_steps;

use anyhow::Result;

pub(super) use self::upgrade_steps::UpgradeSteps;
use super::outcome::Outcome;
use super::tally::Tally;
use super::{blocks, last_release};
use crate::workspace::{TextFile, Workspace};

const REMEDY: &str = "Bring back what the last release's manual shows. If users gain by the break, \
    give its upgrade step in CHANGELOG.md, as CONTRIBUTING.md describes.\n";

pub(super) fn check(workspace: &Workspace) -> Result<Outcome> {
    let today = workspace.read_current_files()?;
    let steps = UpgradeSteps::read(workspace)?;
    let mut released = last_release::open(workspace)?.read_current_files()?;

    let shown = names::list(&released);
    let gone = &shown - &names::list(&today);
    let broken: Vec<_> = gone.iter().filter(|name| !steps.explain(name)).collect();
    let mut output = String::from_iter(broken.iter().map(|name| format!("{name} is gone\n")));
    let edited = list_edited_migrations(&released, &today);
    output.extend(edited.iter().map(|path| {
        format!(
            "{path} was edited, but databases have run it; make the change in a new migration\n"
        )
    }));
    println!("    {} names, of which {} are gone", shown.len(), gone.len());
    let failed = u64::from(!broken.is_empty()) + u64::from(!edited.is_empty());

    released.retain(|file| !steps.break_file(&file.path));
    let pages = blocks::run_pages(workspace, &released, &mut output)?;
    let tally = Tally { passed: pages.passed + 2 - failed, failed: pages.failed + failed, ..pages };
    Ok(if tally.failed == 0 {
        Outcome::Passed(tally)
    } else {
        Outcome::Failed(tally, output + REMEDY)
    })
}

/// A migration that no upgrade needs may leave the tree; each store's tests compare the catalogues.
fn list_edited_migrations<'a>(released: &'a [TextFile], today: &[TextFile]) -> Vec<&'a str> {
    let is_edited =
        |old: &&TextFile| today.iter().any(|new| new.path == old.path && new.text != old.text);
    let migrations = released.iter().filter(|file| {
        file.path.starts_with("crates/stores/") && file.path.contains("/migrations/0")
    });
    migrations.filter(is_edited).map(|file| file.path.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_migration_may_go_but_not_change() {
        let file = |name: &str, text: &str| TextFile {
            path: format!("crates/stores/a/{name}.sql"),
            text: text.to_owned(),
        };
        let names = ["migrations/01", "migrations/02", "migrations/03", "schema/table"];
        let today = [file(names[0], "old"), file(names[1], "new"), file(names[3], "new")];
        let released = names.map(|name| file(name, "old"));
        assert_eq!(
            list_edited_migrations(&released, &today),
            ["crates/stores/a/migrations/02.sql"]
        );
    }
}
