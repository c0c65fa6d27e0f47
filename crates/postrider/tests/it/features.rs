//! The crate's features and their documentation.
//!
//! Invariant: every feature has a row that says whether it is on by default.

#[test]
fn the_table_of_features_is_complete() {
    let (_, manifest) = include_str!("../../Cargo.toml").split_once("[features]\n").unwrap();
    let (features, _) = manifest.split_once("\n\n").unwrap();
    let mut features = features.lines().filter_map(|line| line.split_once(" = "));
    let Some(("default", defaults)) = features.next() else { panic!("`default` comes first") };
    for (name, _) in features {
        let default = if defaults.contains(&format!("{name:?}")) { "yes" } else { "no" };
        let row = format!("//! | `{name}` | {default} |");
        assert!(include_str!("../../src/lib.rs").contains(&row), "missing: {row}");
    }
}

#[test]
fn each_feature_of_the_applications_crate_is_forwarded() {
    let (_, manifest) =
        include_str!("../../../client/app/Cargo.toml").split_once("[features]\n").unwrap();
    for (name, _) in
        manifest.split("\n\n").next().unwrap().lines().flat_map(|at| at.split_once(" = "))
    {
        let forward = format!("\"postrider-app/{name}\"");
        assert!(include_str!("../../Cargo.toml").contains(&forward), "missing: {forward}");
    }
}
