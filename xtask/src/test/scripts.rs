//! Lints the scripts that no client's own checks cover, and checks the types of those that are not
//! tests.
//!
//! Invariant: a script is found by its extension or its `#!` line, so a new one needs no entry
//! here. A new script in a language without a linter fails the step.

use std::path::Path;

use anyhow::Result;

use super::outcome::Outcome;
use super::tally::Tally;
use crate::process;
use crate::workspace::{TextFile, Workspace};

/// The files that are older than their language's checks, and stay out of them.
const OLDER: &str = include_str!("scripts.txt");

/// Files in a folder with one of these names serve only tests.
const TEST_FOLDERS: [&str; 4] = ["consumers", "harness", "test", "tests"];

/// Extensions of languages that have no linter here.
const UNCHECKED: [&str; 11] =
    ["bat", "c", "cmd", "cpp", "cs", "go", "lua", "php", "pl", "ps1", "rb"];

/// Go and C# are checked as projects. Those of `consumers` are compiled by their tests.
const PROJECTS: [(&str, &str); 5] = [
    ("cs", "clients/csharp/"),
    ("cs", "clients/consumers/"),
    ("go", "clients/go/"),
    ("go", "clients/consumers/"),
    ("go", "samples/consumers/"),
];

const PYTHON: &[&str] = &["py", "python", "python3"];
const JAVASCRIPT: &[&str] = &["cjs", "cts", "js", "jsx", "mjs", "mts", "ts", "tsx"];

/// A linter or a type checker.
struct Check {
    name: &'static str,
    /// The extensions and interpreters of its files.
    languages: &'static [&'static str],
    /// The folders in which a `kit.toml` runs the same tool.
    covered: &'static [&'static str],
    includes_tests: bool,
    /// Bash, with the files as arguments. `$TOOLS` has what the `kit.toml` files install.
    command: &'static str,
}

const CHECKS: &[Check] = &[
    Check {
        name: "shellcheck",
        languages: &["bash", "sh"],
        covered: &[],
        includes_tests: true,
        command: r#"shellcheck --external-sources --source-path=SCRIPTDIR "$@""#,
    },
    Check {
        name: "ruff",
        languages: PYTHON,
        covered: &["clients/"],
        includes_tests: true,
        command: r#"ruff check --no-cache --config clients/ruff.toml "$@"
            ruff format --check --no-cache --config clients/ruff.toml "$@""#,
    },
    Check {
        name: "mypy",
        languages: PYTHON,
        covered: &[
            "clients/frameworks/",
            "clients/kit/",
            "clients/migrations/",
            "clients/python/src/",
        ],
        includes_tests: false,
        command: r#"mypy --strict --scripts-are-modules --cache-dir "$TOOLS/python/scripts" "$@""#,
    },
    Check {
        name: "biome",
        languages: JAVASCRIPT,
        covered: &["clients/typescript/src/", "clients/typescript/test/"],
        includes_tests: true,
        // Above `clients/typescript`, Biome would refuse that folder's configuration.
        command: r#"tar -cf - "$@" | tar -xf - -C "$SCRATCH"
            cd "$SCRATCH"
            biome lint --error-on-warnings"#,
    },
    Check {
        name: "tsc",
        languages: JAVASCRIPT,
        covered: &["clients/typescript/src/"],
        includes_tests: false,
        command: r#"tsc --noEmit --strict --allowJs --checkJs --skipLibCheck --module nodenext \
            --typeRoots "$TOOLS/typescript/node_modules/@types" --types node "$@""#,
    },
    Check {
        name: "checkstyle",
        languages: &["java"],
        covered: &["clients/java/src/"],
        includes_tests: true,
        // Maven's plug-in reads only the sources of a project.
        command: r#"mkdir -p "$SCRATCH/src/main/java"
            tar -cf - "$@" | tar -xf - -C "$SCRATCH/src/main/java"
            cp clients/java/pom.xml "$SCRATCH"
            MAVEN_OPTS='-XX:TieredStopAtLevel=1 -XX:+UseSerialGC' mvn -B -o -f "$SCRATCH" \
                -Dmaven.repo.local="$TOOLS/java/repository" checkstyle:check"#,
    },
];

/// Runs before each check's command.
const PREAMBLE: &str = r#"PATH="$TOOLS/python/venv/bin:$TOOLS/typescript/node_modules/.bin:$PATH"
    SCRATCH=$(mktemp -d)
    trap 'rm -r "$SCRATCH"' EXIT"#;

impl Check {
    fn is_for(&self, file: &TextFile) -> bool {
        let is_test = file.path.split('/').any(|part| TEST_FOLDERS.contains(&part));
        find_language(file).is_some_and(|language| self.languages.contains(&language))
            && !self.covered.iter().any(|folder| file.path.starts_with(folder))
            && (self.includes_tests || !is_test)
    }
}

/// Runs every check that has files, and reports all failures.
pub(super) fn lint(workspace: &Workspace) -> Result<Outcome> {
    let files = workspace.read_current_files()?;
    let mut failures = Vec::from_iter(files.iter().filter_map(explain_missing_linter));
    for check in CHECKS {
        let chosen = Vec::from_iter(files.iter().filter(|file| check.is_for(file)));
        if chosen.is_empty() {
            continue;
        }
        let mut bash = workspace.command("bash");
        bash.env("TOOLS", postrider_servers::cache_folder("clients")).env("NO_COLOR", "1");
        bash.args(["-euo", "pipefail", "-c", &format!("{PREAMBLE}\n{}", check.command)]);
        bash.arg(check.name).args(chosen.iter().map(|file| &file.path));
        let finished = process::run(check.name, &mut bash)?;
        if !finished.status.success() {
            failures.push(format!("{}:\n{}", check.name, finished.output));
        }
    }
    if failures.is_empty() {
        return Ok(Outcome::Passed(Tally::default()));
    }
    Ok(Outcome::Failed(Tally::default(), failures.concat()))
}

/// Returns a script's extension, or else its interpreter. An older file has neither.
fn find_language(file: &TextFile) -> Option<&str> {
    if OLDER.lines().any(|path| path == file.path) {
        return None;
    }
    let extension = Path::new(&file.path).extension().and_then(|extension| extension.to_str());
    extension.filter(|name| has_linter(name) || UNCHECKED.contains(name)).or_else(|| {
        let line = file.text.lines().next()?.strip_prefix("#!")?.trim_start().strip_prefix('/')?;
        let mut names = line.split_whitespace().filter_map(|word| word.rsplit('/').next());
        names.find(|name| *name != "env" && !name.starts_with('-'))
    })
}

fn has_linter(language: &str) -> bool {
    CHECKS.iter().any(|check| check.languages.contains(&language))
}

fn explain_missing_linter(file: &TextFile) -> Option<String> {
    let language = find_language(file)?;
    let is_in_project =
        PROJECTS.iter().any(|(name, folder)| *name == language && file.path.starts_with(folder));
    (!has_linter(language) && !is_in_project).then(|| {
        format!(
            "{}: no linter reads {language} in this folder; add one to {}\n",
            file.path,
            file!()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(path: &str, text: &str) -> TextFile {
        TextFile { path: path.to_owned(), text: text.to_owned() }
    }

    #[test]
    fn a_new_script_is_linted_in_any_folder_and_only_source_has_its_types_checked() {
        for (path, text, expected) in [
            ("new/tool.py", "", "ruff mypy"),
            ("new/tests/tool.py", "", "ruff"),
            ("clients/new/tool.py", "", "mypy"),
            ("new/tool.mjs", "", "biome tsc"),
            ("harness/Tool.java", "", "checkstyle"),
            ("new/tool", "#!/usr/bin/env -S bash -e\n", "shellcheck"),
            ("new/tool.preinst", "#! /bin/sh\n", "shellcheck"),
            (".ci/run", "#!/usr/bin/env bash\n", ""),
        ] {
            let checks = CHECKS.iter().filter(|check| check.is_for(&sample(path, text)));
            let names = Vec::from_iter(checks.map(|check| check.name));
            assert_eq!(names.join(" "), expected, "{path}");
        }
    }

    #[test]
    fn a_new_script_without_a_linter_is_refused() {
        let is_refused = |path, text| explain_missing_linter(&sample(path, text)).is_some();
        assert!(is_refused("new/tool.lua", ""));
        assert!(is_refused("new/tool", "#!/usr/bin/awk -f\n"));
        assert!(is_refused("new/main.go", ""));
        assert!(!is_refused("clients/go/new.go", ""));
        assert!(!is_refused("new/lib.rs", "#![no_std]\n"));
    }
}
