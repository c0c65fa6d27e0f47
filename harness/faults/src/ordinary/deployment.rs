//! One schedule's database, tables and configuration files, and the commands that use them.
//!
//! Invariant: retention deletes only where the HTTP reader's stored cursor holds it back, so a slow
//! machine loses no reader's events.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use postrider_servers::{mysql, postgres};
use serde_json::Value;
use uuid::Uuid;

use super::choices::Choices;
use crate::relays::{Relay, build_command};
use crate::routing::session::Address;
use crate::sinks::jsonl;

pub(super) const TOKEN: &str = "the-token-of-the-ordinary-reader";
/// The configuration of the relay, that of `postrider serve`, and that of the first `init`.
pub(super) const RELAY_FILE: &str = "relay.toml";
pub(super) const SERVE_FILE: &str = "serve.toml";
const FIRST_FILE: &str = "first.toml";
/// Below the ports of outgoing connections. The relay's feed and `serve` take the next two.
const ADMIN_PORT: u16 = 19_180;

pub(super) struct Deployment<'a> {
    pub choices: &'a Choices,
    pub address: Address,
    pub folder: &'a Path,
    binary: &'a Path,
    /// A loopback address that other schedules do not have.
    host: Ipv4Addr,
    /// Transaction ids and slots belong to a server, so each schedule has its own.
    postgres: Option<postgres::Server>,
    _mysql: Option<mysql::Database>,
}

impl<'a> Deployment<'a> {
    /// Creates the database, the outbox and the application's table.
    pub(super) fn create(choices: &'a Choices, binary: &'a Path, folder: &'a Path) -> Result<Self> {
        let launch = |version| {
            postgres::Options::new(version).setting("synchronous_commit = on").launch().map(Some)
        };
        let (postgres, mysql) = match choices.get("server") {
            "postgres-15" => (launch(postgres::Version::V15)?, None),
            "postgres-18" => (launch(postgres::Version::V18)?, None),
            "mysql-8" => (None, Some(mysql::shared(mysql::Version::V8)?)),
            "mysql-9" => (None, Some(mysql::shared(mysql::Version::V9)?)),
            "mariadb" => (None, Some(mysql::shared(mysql::Version::MariaDb)?)),
            _ => (None, None),
        };
        let address = match (&postgres, &mysql) {
            (Some(server), _) => Address::Postgres(server.url("postgres", "postgres")),
            (_, Some(database)) => Address::Mysql(database.url()),
            _ => Address::Sqlite(folder.join("app.db")),
        };
        let [a, b, c, ..] = Uuid::new_v4().into_bytes();
        let host = Ipv4Addr::new(127, a | 1, b, c & 0xfd);
        let deployment = Self { choices, address, folder, binary, host, postgres, _mysql: mysql };
        deployment.write_files()?;
        if choices.get("table") != "captured" {
            deployment.run_command(FIRST_FILE, &["init"])?;
        }
        if let Some(server) = &deployment.postgres {
            server.psql("postgres", &format_tables(choices))?;
            deployment.run_command(RELAY_FILE, &["init"])?;
        }
        Ok(deployment)
    }

    pub(super) fn outbox(&self) -> &'static str {
        if self.choices.get("table") == "adopted" { "app" } else { "outbox" }
    }

    /// Returns whether the server stores the HTTP reader's cursor. The log's source refuses to.
    pub(super) fn has_stored_cursor(&self) -> bool {
        self.choices.get("source") != "postgres-wal" || self.choices.get("http") == "serve"
    }

    pub(super) fn format_admin_url(&self, path: &str) -> String {
        format!("http://{}:{ADMIN_PORT}{path}", self.host)
    }

    pub(super) fn format_feed_url(&self, path: &str) -> String {
        let port = ADMIN_PORT + if self.choices.get("http") == "serve" { 2 } else { 1 };
        format!("http://{}:{port}/feed{path}", self.host)
    }

    /// Starts a lasting command, with its log in `relay-NUMBER.log`.
    pub(super) fn spawn(&self, file: &str, action: &str, number: usize) -> Result<Relay> {
        let command = build_command(self.binary, &self.folder.join(file), action);
        Relay::spawn(command, self.folder, number)
    }

    /// Runs a command that must succeed, and returns its JSON.
    pub(super) fn run_command(&self, file: &str, words: &[&str]) -> Result<Value> {
        let mut command = build_command(self.binary, &self.folder.join(file), words[0]);
        command.args(&words[1..]).arg("--json").stdout(std::process::Stdio::piped());
        let output = command.output().context("start a command")?;
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let errors = String::from_utf8_lossy(&output.stderr);
        let name = words.join(" ");
        ensure!(output.status.success(), "{name}: {} {errors}", answer["problems"]);
        Ok(answer)
    }

    fn write_files(&self) -> Result<()> {
        let Self { choices, host, .. } = self;
        let kind = choices.get("source");
        let is_log = kind == "postgres-wal";
        let feed_kind = if is_log { "postgres-feed" } else { kind };
        let url = match &self.address {
            Address::Sqlite(path) => path.display().to_string(),
            Address::Postgres(url) | Address::Mysql(url) => url.clone(),
        };
        let source = |kind| format!("[source]\nkind = '{kind}'\nurl = '{url}'\n");
        let is_postgres = self.postgres.is_some();
        let outbox = match choices.get("table") {
            "captured" => "[[source.table]]\nname = 'public.app'\n",
            "adopted" => "outbox = 'app'\n",
            _ => "",
        };
        let is_json = is_postgres && choices.get("payload") == "json";
        let payload = if is_json { "payload = 'json'\n" } else { "" };
        let partitions = format!("partitions = {}\n", choices.get("partitions"));
        let serve = |port, keeps| {
            format!(
                "[serve]\nlisten = '{host}:{port}'\n\
                 [[serve.reader]]\nname = 'reader'\ntoken = 'file:token'\nkeep_cursor = {keeps}\n"
            )
        };
        let log = "[log]\nformat = 'json'\n";
        let retention = if self.has_stored_cursor() { "200ms" } else { "1h" };
        let (from, feed) = match choices.get("http") {
            "" => ("", String::new()),
            _ => ("from = 'oldest'\n", serve(ADMIN_PORT + 1, !is_log)),
        };
        // A long lease outlasts a busy machine's pauses. A relay that stops releases it.
        let relay = format!(
            "{}{outbox}{log}{feed}[[sink]]\nkind = 'jsonl'\npath = '{}'\n{from}\
             [relay]\nlease_ttl = '30s'\nretention = '{retention}'\nprune_every = '150ms'\n\
             [admin]\nlisten = '{host}:{ADMIN_PORT}'\n",
            source(kind),
            jsonl::FILE,
        );
        let server = source(feed_kind) + outbox + log + &serve(ADMIN_PORT + 2, true);
        for (name, text) in [
            ("token", TOKEN.to_owned()),
            (FIRST_FILE, source(feed_kind) + &partitions + payload),
            (RELAY_FILE, relay),
            (SERVE_FILE, server + "[admin]\nlisten = 'off'\n"),
        ] {
            fs::write(self.folder.join(name), text).context("write a configuration")?;
        }
        Ok(())
    }
}

/// Returns the SQL that prepares PostgreSQL for the application.
fn format_tables(choices: &Choices) -> String {
    let id = match choices.get("id") {
        "generated" => "uuid DEFAULT gen_random_uuid()",
        "given" => "uuid",
        "identity" => "integer GENERATED ALWAYS AS IDENTITY",
        other => other,
    };
    let payload = choices.get("payload");
    let rows = format!(
        "CREATE TABLE app (id {id} PRIMARY KEY, key text NOT NULL UNIQUE, n bigint,
            payload {payload});"
    );
    let tables = match choices.get("table") {
        "own" => String::new(),
        "captured" => rows,
        "fed" => {
            rows + "SELECT postrider.setup_feed('app', '{key}', events => '{inserted,updated}',
                payload => 'row');"
        }
        _ => {
            let has_columns = choices.get("columns") == "added";
            let is_numbered = has_columns || matches!(choices.get("id"), "bigserial" | "identity");
            let (column, mapping) =
                if is_numbered { ("", "") } else { (", n bigserial UNIQUE", r#", "number": "n""#) };
            format!(
                r#"CREATE TABLE app (id {id} PRIMARY KEY, aggregateid text NOT NULL,
                    aggregatetype text NOT NULL, type text NOT NULL, payload {payload}{column});
                SELECT postrider.adopt_table('app', '{{"delete": {}{mapping}}}',
                    add_columns => {has_columns}, partitions => {});"#,
                choices.get("deletes"),
                choices.get("partitions"),
            )
        }
    };
    let level = choices.get("isolation");
    format!("{tables} ALTER DATABASE postgres SET default_transaction_isolation = '{level}'")
}
