//! Every example is run and its output read.
//!
//! Invariant: each run has a folder of its own, which is also its working directory.

use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

/// Far longer than any example takes, also on a busy machine.
const DEADLINE: Duration = Duration::from_secs(60);

/// An example's program, which cargo builds in a folder above the tests.
pub(crate) fn example_command(name: &str, folder: &TempDir) -> Command {
    let test = std::env::current_exe().unwrap();
    let place = format!("examples/{name}{}", std::env::consts::EXE_SUFFIX);
    let program = test.ancestors().map(|folder| folder.join(&place)).find(|file| file.is_file());
    let program = program.expect("it is built; run `cargo build -p postrider --examples`");
    let mut command = Command::new(program);
    command.current_dir(folder.path()).stdin(Stdio::null());
    command
}

/// Waits for the end, and kills a program that does not come to it.
pub(crate) fn exit_in_time(child: &mut Child) -> ExitStatus {
    let begun = Instant::now();
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status;
        }
        if begun.elapsed() > DEADLINE {
            child.kill().unwrap();
            child.wait().unwrap();
            panic!("the example did not end within {DEADLINE:?}");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Runs an example to its end and returns what it wrote.
fn run_example(name: &str, folder: &TempDir) -> String {
    let mut child = example_command(name, folder)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The outputs are short enough for the pipes' buffers, so that nothing waits for a reader.
    let status = exit_in_time(&mut child);
    let output = child.wait_with_output().unwrap();
    assert!(status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn unit_of_work() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(
        run_example("unit_of_work", &folder),
        "created with 1 event\n\
         about to save the name Janet\n\
         renamed with 1 event\n\
         about to save the name Joan\n\
         refused: document c1 was changed by somebody else; read it again\n"
    );
}

#[test]
fn subscription() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(
        run_example("subscription", &folder),
        "kitchen {\"room\":\"kitchen\",\"celsius\":19}\n\
         kitchen {\"room\":\"kitchen\",\"celsius\":20}\n\
         kitchen {\"room\":\"kitchen\",\"celsius\":21}\n"
    );
    let lines = run_example("subscription", &folder).lines().count();
    assert_eq!(lines, 3, "the checkpoint stands after the first run's events");
}

#[test]
fn inbox() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(
        run_example("inbox", &folder),
        "delivery 1: reserved\ndelivery 2: seen before\nreservations: 1\nevents: 1\n"
    );
}

#[test]
fn relay_embedded() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(
        run_example("relay_embedded", &folder),
        "first: 20 published, 0 parked\nsecond: 20 published, 0 parked\n"
    );
    for file in ["first.jsonl", "second.jsonl"] {
        let text = std::fs::read_to_string(folder.path().join(file)).unwrap();
        for order in 1..=5 {
            let key = serde_json::Value::from(order.to_string());
            let steps: Vec<u64> = text
                .lines()
                .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap())
                .filter(|line| line["key"] == key)
                .map(|line| line["data"]["step"].as_u64().unwrap())
                .collect();
            assert_eq!(steps, [1, 2, 3, 4], "order {order} in {file}");
        }
    }
}
