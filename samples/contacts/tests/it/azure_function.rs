//! The custom handler, under the requests that Microsoft documents for the Azure Functions host.
//!
//! A script takes the relay's place, so that the test can choose the exit code.

use std::os::unix::fs::symlink;
use std::process::Stdio;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;

const HANDLER: &str = env!("CARGO_BIN_EXE_azure-function");
const HOST: &str = include_str!("../../azure/function/host.json");
const FUNCTION: &str = include_str!("../../azure/function/deliver/function.json");

async fn invoke(address: &str) -> String {
    let function: Value = serde_json::from_str(FUNCTION).expect("JSON");
    let trigger = function["bindings"][0]["name"].as_str().expect("a name");
    let body = json!({
        "Data": { trigger: { "Schedule": { "AdjustForDST": true }, "IsPastDue": false } },
        "Metadata": { "sys": { "MethodName": "deliver" } },
    })
    .to_string();
    let request = format!(
        "POST /deliver HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = TcpStream::connect(address).await.expect("connected");
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.expect("answered");
    answer
}

#[tokio::test]
async fn an_invocation_succeeds_only_if_the_relay_leaves_nothing() {
    let host: Value = serde_json::from_str(HOST).expect("JSON");
    let program = host["customHandler"]["description"]["defaultExecutablePath"].as_str();
    assert!(HANDLER.ends_with(program.expect("a name")));
    let app = tempfile::tempdir().expect("a folder");
    let mut handler = Command::new(HANDLER);
    handler.current_dir(&app).env("FUNCTIONS_CUSTOMHANDLER_PORT", "0").kill_on_drop(true);
    let mut handler = handler.stdout(Stdio::piped()).spawn().expect("started");
    let mut lines = BufReader::new(handler.stdout.take().expect("piped")).lines();
    let first = lines.next_line().await.expect("readable").expect("a line");
    let address = first.rsplit(' ').next().expect("an address");
    assert!(invoke(address).await.starts_with("HTTP/1.1 500"), "the relay is missing");

    // The shell takes the first argument, `run`, as its script.
    symlink("/bin/sh", app.path().join("postrider")).expect("linked");
    for (code, status) in [(0, 200), (5, 500), (6, 500), (0, 200)] {
        std::fs::write(app.path().join("run"), format!("echo $1 >&2; exit {code}")).expect("saved");
        let answer = invoke(address).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
        assert_eq!(answer.contains(r#""Outputs":{}"#), code == 0, "{answer}");
        assert_eq!(lines.next_line().await.expect("readable").as_deref(), Some("--once"));
    }
}
