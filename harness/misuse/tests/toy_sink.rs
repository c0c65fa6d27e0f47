//! The toy sink of `harness/toy-sink.patch`: a new kind is a folder, a row and its features.
#![cfg(test)]

use std::path::Path;
use std::process::Command;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const APPLY: &str = "git apply --unidiff-zero harness/toy-sink.patch";

fn run_shell(folder: impl AsRef<Path>, script: &str, argument: &Path) -> String {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script, "sh"]).arg(argument).current_dir(folder);
    let output = shell.output().expect("a shell");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).expect("a text")
}

#[test]
fn outside_its_folder_it_adds_one_row_and_its_features() {
    let table = run_shell(ROOT, &format!("{APPLY} --check --numstat"), Path::new(""));
    let rows: Vec<_> = table.lines().filter(|row| !row.contains("crates/sinks/toy/")).collect();
    let expected = [
        "1\t0\tcrates/runtime/kinds/src/lib.rs",
        "2\t0\tcrates/runtime/kinds/Cargo.toml",
        "1\t0\tcrates/cli/Cargo.toml",
    ];
    assert_eq!(rows, expected);
}

#[test]
#[ignore = "slow"]
fn the_binary_then_delivers_to_it_and_runs_its_check() {
    let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join("toy");
    // The copy keeps the files' times, so that the next run builds little.
    let build = format!(
        r#"rm -rf "$1/copy"; mkdir -p "$1/copy"
        git ls-files -z --cached --others --exclude-standard |
            tar --null --ignore-failed-read -T - -cf - | tar -C "$1/copy" -xf -
        cd "$1/copy"; git init -q; {APPLY}
        cargo build --offline --target-dir "$1" --profile demo --package postrider-cli \
            --no-default-features --features sqlite,toy"#
    );
    run_shell(ROOT, &build, &home);

    let folder = tempfile::tempdir().expect("a folder");
    let run = |script| run_shell(&folder, script, &home.join("demo/postrider"));
    let config = "[source]\nkind = 'sqlite'\nurl = 'app.db'\n\
                  [[sink]]\nkind = 'toy'\ndelay = '200ms'\n[admin]\nlisten = 'off'";
    std::fs::write(folder.path().join("postrider.toml"), config).expect("written");
    assert!(run(r#""$1" init; "$1" doctor"#).contains("warning toy.slow (sink toy)"));
    assert!(run(r#""$1" explain toy.slow"#).contains("lower `delay`"));

    let database = rusqlite::Connection::open(folder.path().join("app.db")).expect("open");
    let append = "INSERT INTO postrider_append (key, topic, type, content_type, payload)
                  VALUES ('k', 't', 'y', 'application/json', '{}')";
    database.execute_batch(append).expect("appended");
    run(r#""$1" run & trap "kill $!" EXIT
        for try in $(seq 60); do
            "$1" status --json | grep '"published": 1' && exit
            sleep 1
        done
        exit 1"#);
}
