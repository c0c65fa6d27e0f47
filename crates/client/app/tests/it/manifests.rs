//! What an application meets in its `Cargo.toml`: the crates that it gains, and the derive.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../..");
const SQLX: &str = "sqlx = { version = '0.9', default-features = false, \
                    features = ['postgres', 'runtime-tokio'] }";

/// Runs cargo on a new library, with the workspace's versions. `APP` and `FACADE` stand for the
/// keys of our crates.
fn run_cargo(arguments: &str, dependencies: &str, source: &str) -> String {
    let folder = tempfile::tempdir().unwrap();
    let dependencies = dependencies
        .replace("APP", &format!("path = '{ROOT}/crates/client/app'"))
        .replace("FACADE", &format!("path = '{ROOT}/crates/postrider', default-features = false"));
    let manifest = format!(
        "package = {{ name = 'shop', edition = '2024' }}\nlib.path = 'lib.rs'\n[workspace]\n\
         [dependencies]\nserde = {{ version = '1', features = ['derive'] }}\n{dependencies}"
    );
    std::fs::write(folder.path().join("Cargo.toml"), manifest).unwrap();
    std::fs::write(folder.path().join("lib.rs"), source).unwrap();
    std::fs::copy(format!("{ROOT}/Cargo.lock"), folder.path().join("Cargo.lock")).unwrap();
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(arguments.split(' ')).arg("--offline").current_dir(&folder);
    cargo.env("CARGO_TARGET_DIR", Path::new(env!("CARGO_TARGET_TMPDIR")).join("manifests"));
    let output = cargo.env_remove("RUSTC_WORKSPACE_WRAPPER").output().unwrap();
    assert!(output.status.success(), "{dependencies}\n{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_writer_on_sqlx_gains_at_most_twelve_crates() {
    let list = |dependencies: &str| {
        let tree = run_cargo("tree --edges=normal,build --prefix=none", dependencies, "");
        BTreeSet::from_iter(
            tree.lines().map(|line| Vec::from_iter(line.split(' ').take(2)).join(" ")),
        )
    };
    let without = list(SQLX);
    let with = list(&format!("{SQLX}\npostrider-app = {{ APP, features = ['sqlx'] }}"));
    let gained = Vec::from_iter(with.difference(&without));
    assert!((1..=12).contains(&gained.len()), "{gained:?}");
}

#[test]
#[ignore = "slow"]
fn the_derive_works_in_any_manifest() {
    for (name, dependencies) in [
        ("postrider_app", "postrider-app = { APP }"),
        ("postrider", "postrider = { FACADE }"),
        ("postrider::app", "postrider = { FACADE }"),
        ("postrider_app", "postrider-app = { APP }\npostrider = { FACADE }"),
        ("postrider_app", "postrider-app = { APP }\n[dev-dependencies]\npostrider = { FACADE }"),
        ("postrider_app", "postrider-app = { APP }\npostrider = { FACADE, optional = true }"),
        ("postrider", "postrider-app = { APP, optional = true }\npostrider = { FACADE }"),
        ("events", "events = { APP, package = 'postrider-app' }"),
        (
            "events",
            "events.workspace = true\n[workspace.dependencies]\n\
             events = { FACADE, package = 'postrider' }",
        ),
    ] {
        let event = format!(
            "#[derive(serde::Serialize, {name}::DomainEvent)] \
             #[event(topic = \"t\", name = \"n\", version = 1)] pub struct E(#[event(key)] u8);"
        );
        // A doctest gets its crates in a file of arguments.
        let source = format!("/// ```\n/// {event}\n/// ```\n{event}");
        assert!(run_cargo("test", dependencies, &source).contains("1 passed"));
    }
}
