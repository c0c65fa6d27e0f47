//! The rivals: mq-bridge, and Debezium's engine.
//!
//! Invariant: a rival moves its slot only after the broker's acknowledgement. An installation
//! writes its receipt last, so an old or interrupted one is never used.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::destinations::split_url;

const MQ_BRIDGE: &str = "mq-bridge==1.2.0";
const ROUTE: &str = "import json, sys\nfrom mq_bridge import Route\n\
                     Route.from_config(json.loads(sys.argv[1])).run()\n";
const DEBEZIUM_POM: &str = include_str!("../../peers/debezium-pom.xml");
const DEBEZIUM_RELAY: &str = include_str!("../../peers/DebeziumRelay.java");
/// Where Maven puts the jars, inside the installation.
const JARS: &str = "target/dependency/*";
/// Without a limit, Java grows its heap towards a quarter of the machine's memory.
const JAVA_FLAGS: [&str; 3] =
    ["-XX:+UseParallelGC", "-Xmx512m", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"];

/// Another way from PostgreSQL's log into a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Peer {
    /// Debezium's engine. Needs a JDK 17 or later, and Maven.
    Debezium,
    /// mq-bridge. Needs Python with venv.
    MqBridge,
}

impl Peer {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Debezium => "Debezium",
            Self::MqBridge => "mq-bridge",
        }
    }

    fn locate_installation(self) -> PathBuf {
        postrider_servers::cache_folder(&self.name().to_lowercase())
    }

    /// Installs it, unless this version is installed.
    pub(crate) fn install(self) -> Result<()> {
        let folder = self.locate_installation();
        let receipt = folder.join("installed.txt");
        let version = match self {
            Self::Debezium => [DEBEZIUM_POM, DEBEZIUM_RELAY].concat(),
            Self::MqBridge => MQ_BRIDGE.to_owned(),
        };
        if fs::read_to_string(&receipt).is_ok_and(|installed| installed == version) {
            return Ok(());
        }
        eprintln!("installing {} into {} …", self.name(), folder.display());
        if folder.exists() {
            fs::remove_dir_all(&folder).context("remove the old installation")?;
        }
        fs::create_dir_all(&folder).context("make a folder for the installation")?;
        match self {
            Self::Debezium => {
                fs::write(folder.join("pom.xml"), DEBEZIUM_POM)?;
                fs::write(folder.join("DebeziumRelay.java"), DEBEZIUM_RELAY)?;
                run_in(&folder, "mvn", &["--batch-mode", "--quiet", "--strict-checksums"])?;
                run_in(&folder, "javac", &["-proc:none", "-cp", JARS, "DebeziumRelay.java"])?;
            }
            Self::MqBridge => {
                run_in(&folder, "python3", &["-m", "venv", "."])?;
                run_in(&folder, folder.join("bin/pip"), &["install", "--quiet", MQ_BRIDGE])?;
            }
        }
        fs::write(receipt, version).context("write the installation's receipt")
    }

    /// Builds the command that sends what a slot gives to a place, until it is killed.
    pub(crate) fn build_command(self, database: &str, slot: &str, place: &str) -> Result<Command> {
        let folder = self.locate_installation();
        let mut command;
        match self {
            Self::Debezium => {
                command = Command::new("java");
                let classes = std::env::join_paths([folder.join(JARS), folder])?;
                command.args(JAVA_FLAGS).arg("-cp").arg(classes);
                command.args(["DebeziumRelay", database, slot, place]);
            }
            Self::MqBridge => {
                command = Command::new(folder.join("bin/python"));
                command.args(["-c", ROUTE, &format_route(database, slot, place)?]);
            }
        }
        Ok(command)
    }
}

/// Returns mq-bridge's configuration. docs/benchmarks.md explains it.
fn format_route(database: &str, slot: &str, place: &str) -> Result<String> {
    let input = json!({"postgres_cdc": {
        "url": database, "publication": "postrider_outbox", "slot_name": slot,
        "create_slot": false, "create_publication": false, "consume": "capture_new",
        "status_interval_ms": 500,
    }});
    let (kind, address, name) = split_url(place)?;
    let nats = json!({"nats": {
        "url": format!("nats://{address}"), "subject": format!("{name}.orders"), "stream": name,
    }});
    let kafka = json!({"kafka": {
        "url": address, "topic": name,
        "producer_options": [["acks", "all"], ["enable.idempotence", "true"], ["linger.ms", "0"]],
    }});
    // The fastest batch sizes of those that were tried.
    let (output, batch_size) = if kind == "nats" { (nats, 512) } else { (kafka, 8_192) };
    Ok(json!({"input": input, "output": output, "batch_size": batch_size}).to_string())
}

fn run_in(folder: &Path, program: impl AsRef<Path>, arguments: &[&str]) -> Result<()> {
    let mut command = Command::new(program.as_ref());
    let program = program.as_ref().display();
    let ran = command.args(arguments).current_dir(folder).stdout(std::io::stderr()).status();
    let status = ran.with_context(|| format!("start {program}; install it, or remove --peer"))?;
    ensure!(status.success(), "{program} ended with {status}");
    Ok(())
}
