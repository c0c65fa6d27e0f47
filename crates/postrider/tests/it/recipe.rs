//! The recipe of a Rust service shows the example `shop_service`, and what that prints.
//!
//! Invariant: the example stands in for the reader's build, so the page must have its program and
//! the versions that it is compiled with.

use postrider_servers::pages;
use postrider_servers::recipe::Recipe;

use crate::examples::example_command;

const PAGE: &str = include_str!("../../../../samples/rust-service/README.md");

/// Returns the page's text between two marks.
fn find_between(start: &str, end: &str) -> &'static str {
    PAGE.split_once(start).unwrap().1.split_once(end).unwrap().0
}

#[test]
fn the_pages_program_is_the_example() {
    let (_, program) = include_str!("../../examples/shop_service.rs").split_once("\n\n").unwrap();
    assert_eq!(find_between("<<'RUST'\n", "RUST\n"), program);
}

#[test]
fn the_manual_shows_only_lines_of_the_example() {
    let manual = include_str!("../../../../docs/languages/embed.md");
    let (_, rest) = manual.split_once("```rs\n").unwrap();
    for line in rest.split_once("```").unwrap().0.lines() {
        assert!(PAGE.contains(line), "{line}");
    }
}

#[test]
fn the_pages_manifest_has_the_examples_versions_and_features() {
    let workspace = include_str!("../../../../Cargo.toml");
    let manifest = include_str!("../../Cargo.toml");
    let mut names = Vec::new();
    for line in find_between("[dependencies]\n", "TOML\n").lines() {
        let (name, value) = line.split_once(" = ").unwrap();
        names.push(name);
        if name == "postrider" {
            let (_, features) = value.trim_end_matches(" }").split_once("features = ").unwrap();
            let example = format!("name = \"shop_service\"\nrequired-features = {features}\n");
            assert!(manifest.contains(&example), "{line}");
        } else if name != "postrider-app" {
            let version = value.split('"').nth(1).unwrap();
            assert!(
                workspace.contains(&format!("\n{name} = {{ version = \"{version}\"")),
                "{line}"
            );
        }
    }
    assert_eq!(names, ["axum", "postrider", "postrider-app", "serde", "tokio"]);
}

#[test]
#[ignore = "needs: tools"]
fn the_service_sends_events_only_for_the_orders_that_it_saved() {
    let example = example_command("shop_service", &tempfile::tempdir().unwrap());
    let address = postrider_servers::reserve_address().unwrap();
    Recipe::new("samples/rust-service/README.md")
        .definition("cargo() { [ \"$1\" = build ] || exec \"$EXAMPLE\"; }")
        .variable("EXAMPLE", example.get_program())
        .variable("CHECKOUT", pages::locate(""))
        .variable("ADDRESS", address.to_string())
        .assert_output();
}
