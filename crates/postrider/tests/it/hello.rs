//! Hello outbox: the README links to it, and it delivers its event.
//!
//! Invariant: the file that the README links to is what is compiled and run here.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use crate::examples::{example_command, exit_in_time};

const README: &str = include_str!("../../../../README.md");

#[test]
fn the_readme_links_to_the_example_and_has_no_untested_copy() {
    assert!(README.contains("](crates/postrider/examples/hello_outbox.rs)"));
    assert!(!README.contains("```rust"));
}

#[test]
fn it_delivers_its_event_and_ctrl_c_drains_it() {
    let folder = tempfile::tempdir().unwrap();
    assert_delivers(&mut example_command("hello_outbox", &folder));
    let shop = postrider::sqlite::rusqlite::Connection::open(folder.path().join("shop.db"));
    let total = shop.unwrap().query_row("SELECT total FROM orders", [], |row| row.get(0));
    assert_eq!(total, Ok(1999));
}

/// Runs the program of any store until its event arrives, then stops it with Ctrl-C.
pub(crate) fn assert_delivers(command: &mut Command) {
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap());
    let mut line = String::new();
    lines.read_line(&mut line).unwrap();
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert!(exit_in_time(&mut child).success());

    let delivered: serde_json::Value = serde_json::from_str(&line).unwrap();
    assert_eq!(delivered["type"], "OrderPlaced");
    assert_eq!(delivered["topic"], "orders");
    assert_eq!(delivered["key"], "42");
    assert_eq!(delivered["data"], serde_json::json!({ "order": 42 }));
}

#[cfg(feature = "cosmos")]
#[test]
#[ignore = "needs: cosmos"]
fn cosmos_outbox_delivers_its_event() {
    let folder = tempfile::tempdir().unwrap();
    let account = postrider_servers::cosmos::Cosmos::start().unwrap();
    let url = account.connection_string();
    assert_delivers(example_command("cosmos_outbox", &folder).env("DATABASE_URL", url));
}

#[cfg(feature = "sqlserver")]
#[test]
#[ignore = "needs a server; `cargo xtask test` runs it where POSTRIDER_TEST_SQLSERVER names one"]
fn sqlserver_outbox_delivers_its_event() {
    let folder = tempfile::tempdir().unwrap();
    let url = std::env::var("POSTRIDER_TEST_SQLSERVER").unwrap();
    assert_delivers(example_command("sqlserver_outbox", &folder).env("DATABASE_URL", url));
}
