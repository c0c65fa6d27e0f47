//! The custom handler, under the requests that Microsoft documents for the Azure Functions host.

use std::process::Stdio;

use axum::http::StatusCode;
use postrider::sqlite::{SqliteConfig, SqliteStore};
use postrider_app::{NewEvent, Outbox};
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
    assert!(invoke(address).await.starts_with("HTTP/1.1 500"), "the configuration is missing");

    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let receive = async move |body: String| {
        sender.send(body.clone()).expect("the test waits");
        if body == "bad" { StatusCode::BAD_REQUEST } else { StatusCode::NO_CONTENT }
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let config = format!(
        "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[[sink]]\nkind = 'webhook'\n\
         url = 'http://{}/'\nunsigned = true\nallow_private = true",
        listener.local_addr().expect("bound")
    );
    std::fs::write(app.path().join("postrider.toml"), config).expect("saved");
    let store =
        SqliteStore::open(SqliteConfig::new(app.path().join("app.db"))).await.expect("open");
    let invocations = async {
        for (payload, status) in [("good", 200), ("bad", 500)] {
            let event = build_event(payload).expect("within the limits");
            let append = store.transaction(move |tx| Outbox::new().append_blocking(tx, &[event]));
            append.await.expect("appended");
            let answer = invoke(address).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
            assert_eq!(answer.contains(r#""Outputs":{}"#), status == 200, "{answer}");
            assert_eq!(received.try_recv().as_deref(), Ok(payload));
        }
    };
    tokio::select! {
        () = invocations => {}
        ended = axum::serve(listener, axum::Router::new().fallback(receive)) => panic!("{ended:?}"),
    }
}

fn build_event(payload: &'static str) -> postrider::Result<NewEvent> {
    let event = NewEvent::builder("k".parse()?, "contacts".parse()?, "Changed".parse()?);
    event.payload("text/plain".parse()?, payload).build()
}
