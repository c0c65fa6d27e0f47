//! Which tests of nextest run. What is left out counts as skipped, and the reason is printed.

use std::process::Command;

use postrider_servers::kafka;

use super::tools::find_on_path;

/// Tests that fail on a machine that lacks something.
struct Requirement {
    what: &'static str,
    is_met: fn() -> bool,
    /// A filterset of nextest.
    tests: &'static str,
}

const REQUIREMENTS: [Requirement; 3] = [
    Requirement {
        what: "Apache Kafka",
        is_met: || !kafka::is_stand_in(),
        tests: "package(postrider-sink-kafka) & kind(test) \
            & test(/^(access|changes|restarts)::|transactions::/) \
            | package(postrider-source-postgres-changes) & test(/^debezium::java::/) \
            | package(postrider-cli) & test(/^(kafka::(kills_|tokens::)|doctor::kafka::)/)",
    },
    Requirement {
        what: "a mount namespace",
        is_met: can_mount,
        tests: "package(postrider-cli) & test(/^(failures|doctor::local)::a_full_disk_is_/)",
    },
    Requirement {
        what: "systemd-analyze",
        is_met: || find_on_path("systemd-analyze").is_some(),
        tests: "package(postrider-cli) & test(the_systemd_unit_has_an_exposure)",
    },
];

/// Narrows a filterset to the tests that can run on this machine.
pub(super) fn narrow(filter: &str) -> String {
    let unmet = REQUIREMENTS.iter().filter(|requirement| !(requirement.is_met)());
    unmet.fold(filter.to_owned(), |filter, Requirement { what, tests, .. }| {
        eprintln!("    skipping the tests that need {what}");
        format!("({filter}) - ({tests})")
    })
}

fn can_mount() -> bool {
    let mut probe = Command::new("unshare");
    probe.args(["--map-root-user", "--mount", "mount", "-t", "tmpfs", "none"]);
    probe.arg(std::env::temp_dir()).output().is_ok_and(|probe| probe.status.success())
}
