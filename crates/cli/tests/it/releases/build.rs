//! The binary that the tests run: this build, or a release that is being frozen.

use std::ffi::OsStr;
use std::process::{Command, Stdio};

use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{Home, NO_CLOUD_METADATA, ProcessOutput, RunningProcess};

/// Returns a command of `program` that runs in `home`, and inherits no setting.
pub(super) fn prepare_program(program: impl AsRef<OsStr>, home: &Home) -> Command {
    let mut command = Command::new(program);
    command.current_dir(home.path("")).stdin(Stdio::null());
    let kept = std::env::vars_os().filter(|(name, _)| {
        ["SSL_CERT_FILE", "SSL_CERT_DIR", "LD_LIBRARY_PATH"].iter().any(|kept| name == kept)
    });
    command.env_clear().envs(kept).envs(NO_CLOUD_METADATA);
    command
}

fn prepare(home: &Home, line: &str) -> Command {
    let frozen = std::env::var_os("POSTRIDER_FREEZE_BINARY");
    let mut command =
        prepare_program(frozen.unwrap_or(env!("CARGO_BIN_EXE_postrider").into()), home);
    command.args(line.split_whitespace());
    command
}

/// Runs the binary to its end, with the words of `line` as its arguments.
pub(super) fn run(home: &Home, line: &str) -> ProcessOutput {
    let output = prepare(home, line).output().expect("started");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("UTF-8");
    ProcessOutput { code: output.status.code(), out: text(output.stdout), err: text(output.stderr) }
}

/// Runs a command that must succeed, and returns the JSON documents that it printed.
#[track_caller]
pub(super) fn ask(home: &Home, line: &str) -> Vec<Value> {
    parse_documents(&run(home, &format!("{line} --json")).expect(0).out)
}

/// Returns the JSON documents at the start of a text.
pub(super) fn parse_documents(text: &str) -> Vec<Value> {
    serde_json::Deserializer::from_str(text).into_iter().map_while(Result::ok).collect()
}

pub(super) fn start(home: &Home, line: &str) -> RunningProcess {
    RunningProcess::spawn(prepare(home, line))
}

pub(super) fn stop(process: RunningProcess) {
    process.send_signal(Signal::TERM);
    assert_eq!(process.wait_for_exit(), Some(0));
}
