//! `config new`: the file that it writes, and what it refuses.

use postrider_servers::postgres::{Version, shared};

use crate::harness::{Home, Receiver, RunningProcess, eventually};

const README: &str = include_str!("../../../../../README.md");
const START: &str = include_str!("../../../../../docs/start.md");
const KEY: &str = "whsec_MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";

fn find_block(page: &'static str, tag: &str) -> &'static str {
    page.split("```").find_map(|block| block.strip_prefix(tag)).expect("a block")
}

#[test]
fn the_file_is_the_manuals_and_refers_to_the_variable_with_the_password() {
    let (_, section) = START.split_once("## Deliver to a webhook instead").expect("the section");
    let shown = find_block(section, "toml config");
    let url = "postgres://app:hunter2@localhost/shop";
    for given in ["env:DATABASE_URL", url] {
        let home = Home::new();
        let mut new = home.command(&["config", "new", given, "http://localhost:8080/events"]);
        let done = new.env("DATABASE_URL", url).env("WEBHOOK_KEY", KEY).output().expect("started");
        assert!(done.status.success() && !format!("{done:?}").contains("hunter2"), "{done:?}");
        assert_eq!(home.read_lines("postrider.toml").trim(), shown.trim());
    }
}

#[test]
#[ignore = "needs: postgres"]
fn the_readmes_steps_print_its_event() {
    let database = shared(Version::V15).expect("a server");
    let home = Home::new();
    let start = |line: &str, more: &[&str]| {
        assert!(README.contains(&format!("\npostrider {line} ")), "the README lacks {line}");
        let mut command = home.command(&Vec::from_iter(line.split(' ')));
        command.args(more).env("DATABASE_URL", database.url());
        RunningProcess::spawn(command)
    };
    assert_eq!(start("config new env:DATABASE_URL -", &[]).wait_for_exit(), Some(0));
    assert_eq!(start("init", &[]).wait_for_exit(), Some(0));
    let relay = start("run", &["--admin", "127.0.0.1:0"]);
    database.psql(find_block(README, "sql")).expect("appended");
    relay.wait_for_line(r#""data":{"order": 42}"#);
}

#[test]
#[ignore = "needs: postgres"]
fn the_file_for_a_webhook_delivers_the_readmes_event() {
    let database = shared(Version::V15).expect("a server");
    let receiver = Receiver::start();
    let home = Home::new();
    let start = |args: &[&str]| {
        let mut command = home.command(args);
        command.env("DATABASE_URL", database.url()).env("WEBHOOK_KEY", KEY);
        RunningProcess::spawn(command)
    };
    let url = format!("http://{}/events", receiver.address);
    assert_eq!(start(&["config", "new", "env:DATABASE_URL", &url]).wait_for_exit(), Some(0));
    let relay = start(&["run", "--init", "--admin", "127.0.0.1:0"]);
    relay.wait_for_line("postrider doctor says how");
    database.psql(find_block(README, "sql")).expect("appended");
    let delivery = eventually("the event arrives", || receiver.accepted().pop());
    assert_eq!(delivery.body, r#"{"order": 42}"#);
}

#[test]
fn a_refusal_writes_nothing_and_repeats_no_secret() {
    let for_kafka = if cfg!(feature = "kafka") { "kafka://HOST:PORT" } else { "--features kafka" };
    for (line, reason) in [
        ("postgres://app:hunter2@localhost/shop -", "env:DATABASE_URL"),
        ("Host=localhost;Password=hunter2 -", "env:DATABASE_URL"),
        ("env:postgres://app:hunter2@localhost/shop -", "unknown"),
        ("mongodb://app:hunter2@localhost/shop -", "unknown"),
        ("app.db nats://hunter2@localhost", "env:DESTINATION_URL"),
        ("app.db http://localhost/?code=hunter2", "env:DESTINATION_URL"),
        ("app.db http://localhost/hunter2", "env:DESTINATION_URL"),
        ("app.db ${HOME}.jsonl", "env:DESTINATION_URL"),
        ("app.db kafka://app:hunter2@localhost", for_kafka),
        ("app.db redis://localhost --set sink.password=hunter2", "would hold a secret"),
        ("app.db - --set hunter2", "sink.KEY=VALUE"),
        ("app.db - --set sink.include_topics=[a,b]", "quote a list"),
        ("app.db - --set sink.include_topics=a --set sink.include_topics=b", "set twice"),
        ("app.db http://localhost --set sink.headers={authorization='hunter2'}", "hold a secret"),
        ("host=localhost user=app password=hunter2 -", "quote one"),
        ("app.db amqp://localhost", "exchange"),
    ] {
        let home = Home::new();
        let args = Vec::from_iter(["config", "new"].into_iter().chain(line.split(' ')));
        let done = home.postrider(&args).expect(2).expect_stderr(&[reason]);
        assert!(done.out.is_empty() && !done.err.contains("hunter2"), "{}", done.err);
        assert!(!home.path("postrider.toml").exists(), "{line}");
    }
}

#[test]
fn a_text_stays_a_text_and_the_file_is_not_overwritten() {
    let home = Home::new();
    let exchange = "a\"b'c\\d # é = [log]";
    let setting = format!("sink.exchange={exchange}");
    home.postrider(&["config", "new", "it's.db", "amqp://localhost", "--set", &setting]).expect(0);
    home.postrider(&["config", "new", "app.db", "-"]).expect(2).expect_stderr(&["exists already"]);
    let file: toml::Table = home.read_lines("postrider.toml").parse().expect("TOML");
    assert_eq!(file["source"]["url"].as_str(), Some("it's.db"));
    assert_eq!(file["sink"][0]["exchange"].as_str(), Some(exchange));
    let checked = home.postrider(&["config", "check"]).expect(0).out;
    assert!(!checked.contains("advice"), "{checked}");
}

#[test]
fn a_setting_may_be_a_list_or_a_table() {
    let home = Home::new();
    let topics = "--set=sink.include_topics=['a', 'b']";
    let headers = "--set=sink.headers={ x-team = 'shop' }";
    home.postrider(&["config", "new", "app.db", "http://localhost", topics, headers]).expect(0);
    let file: toml::Table = home.read_lines("postrider.toml").parse().expect("TOML");
    assert_eq!(file["sink"][0]["include_topics"], toml::Value::from(vec!["a", "b"]));
    assert_eq!(file["sink"][0]["headers"]["x-team"].as_str(), Some("shop"));
}

#[test]
fn a_connection_string_is_taken_for_sql_server_only_if_it_can_be_one() {
    let new = |text: &str| {
        let home = Home::new();
        let done = home.command(&["config", "new", "env:DB", "-"]).env("DB", text).output();
        let done = done.expect("started");
        (done.status.code(), String::from_utf8_lossy(&done.stderr).into_owned())
    };
    for text in [
        "Server=localhost;Database=shop;Username=app;Password=x",
        "Server=localhost;Port=5433;Database=shop;User Id=app;Password=x",
        "User Id=postgres.abc;Password=x;Server=pooler.example.com;Database=postgres",
        "Data Source=localhost;Database=shop;User ID=app;Password=x;SSL Mode=Required",
        "server=localhost;user=root;password=x;database=shop",
    ] {
        let (code, error) = new(text);
        assert!(code == Some(2) && error.contains("--set source.kind"), "{text}: {error}");
    }
    if cfg!(feature = "sqlserver") {
        let (code, note) = new("Server=localhost;Database=shop;User Id=app;Password=x");
        assert!(code == Some(0) && note.contains("taken for SQL Server"), "{note}");
        let plain = new("Server=tcp:localhost,1433;Initial Catalog=shop;User Id=app;Password=x");
        assert_eq!(plain, (Some(0), String::new()));
    }
}

#[test]
fn a_destination_without_a_scheme_gets_an_example_for_kafka() {
    let done = Home::new().postrider(&["config", "new", "app.db", "localhost:9092"]);
    done.expect(2).expect_stderr(&["kafka://HOST:9092"]);
}
