//! Copies of a PostgreSQL database, and the operator who runs `init` when the relay asks for it.
//!
//! Invariant: the operator repairs only what the relay has named, in its log or at `/readyz`.

use std::fs;
use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};
use postrider_servers::postgres::{Options, Server};
use postrider_servers::wait::Wait;
use rand::RngExt;
use rand::rngs::StdRng;

use super::causes::CopyStep;
use super::deployment::{Deployment, HBA, PATIENCE, POLL_INTERVAL};
use crate::destination::Destination;
use crate::relays::{Relay, build_command};

const COPY: &str = "copy";
const CREATE_ROLE: &str = "CREATE ROLE courier LOGIN REPLICATION PASSWORD 'first'";
const USE_TRANSACTION_IDS: &str =
    "DO $$ BEGIN FOR i IN 1..5000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$";
/// What cleans a database between tests.
const TRUNCATE_ALL: &str = "DO $$ BEGIN EXECUTE (
    SELECT 'TRUNCATE ' || string_agg(format('%I.%I', schemaname, tablename), ', ')
        || ' RESTART IDENTITY CASCADE'
    FROM pg_tables WHERE schemaname IN ('public', 'postrider')); END $$";
/// A subscription copies all its tables in about a second.
const SUBSCRIBER_SETTINGS: [&str; 4] = [
    "wal_retrieve_retry_interval = 50ms",
    "max_sync_workers_per_subscription = 4",
    "max_logical_replication_workers = 6",
    "max_worker_processes = 10",
];

impl Deployment {
    pub(super) fn apply_copy(&mut self, step: CopyStep, rng: &mut StdRng) -> Result<()> {
        match step {
            CopyStep::Hold if rng.random() => self.stop()?,
            CopyStep::Hold => self.receiver.refuse_all(503),
            CopyStep::Release => self.release()?,
            CopyStep::Dump(flags) => self.dump(flags)?,
            CopyStep::RestoreInPlace => self.restore_in_place()?,
            CopyStep::CreateDatabase if rng.random() => self.create_server()?,
            CopyStep::CreateDatabase | CopyStep::CreateSibling => {
                self.run_sql(&format!("CREATE DATABASE {COPY}"))?;
            }
            CopyStep::CreateServer => self.create_server()?,
            CopyStep::CloneServer => self.spare = Some(self.get_server()?.restore_backup()?),
            CopyStep::Diverge => {
                self.run_sql(USE_TRANSACTION_IDS)?;
                self.get_target()?.psql("postgres", &format!("CREATE DATABASE {COPY}"))?;
            }
            CopyStep::Template => {
                self.stop()?;
                let sql = format!("CREATE DATABASE {COPY} TEMPLATE postgres");
                self.get_server()?.psql("template1", &sql)?;
            }
            CopyStep::Load(flags) => self.load(flags)?,
            CopyStep::LoadAsOtherRole => {
                let sql =
                    format!("CREATE ROLE successor; ALTER DATABASE {COPY} OWNER TO successor");
                self.get_target()?.psql("postgres", &sql)?;
                self.load(&["--no-owner", "--role=successor"])?;
            }
            CopyStep::Subscribe => self.subscribe()?,
            CopyStep::CatchUp => self.catch_up()?,
            CopyStep::Move => self.move_to(COPY)?,
            CopyStep::MoveToClone => self.move_to("postgres")?,
            CopyStep::RunBoth => self.run_both(rng.random())?,
            CopyStep::Truncate => self.truncate_all()?,
            CopyStep::RenameRole => {
                self.run_sql("ALTER ROLE courier RENAME TO messenger")?;
                self.role = "messenger";
                self.write_url("first")?;
                self.stop()?;
            }
        }
        Ok(())
    }

    /// Returns the server that gets the copy.
    fn get_target(&self) -> Result<&Server> {
        self.spare.as_ref().map_or_else(|| self.get_server(), Ok)
    }

    fn create_server(&mut self) -> Result<()> {
        let options = Options::new(self.get_server()?.version());
        let server = SUBSCRIBER_SETTINGS.into_iter().fold(options, Options::setting).launch()?;
        fs::write(server.data().join("pg_hba.conf"), HBA)?;
        for sql in [CREATE_ROLE, "SELECT pg_reload_conf()", &format!("CREATE DATABASE {COPY}")] {
            server.psql("postgres", sql)?;
        }
        self.spare = Some(server);
        Ok(())
    }

    fn run_tool(&self, name: &str, url: &str, flags: &[&str]) -> Result<Output> {
        let mut command = Command::new(self.get_server()?.version().find_program(name)?);
        command.current_dir(&self.folder).args(["--no-password", "-d", url]).args(flags);
        command.output().with_context(|| format!("start {name}"))
    }

    fn dump(&self, flags: &[&str]) -> Result<()> {
        let flags = [&["--format=custom", "--compress=0", "--file=dump"], flags].concat();
        check_output(&self.run_tool("pg_dump", &self.format_owner_url()?, &flags)?)
    }

    fn load(&self, flags: &[&str]) -> Result<()> {
        let url = self.get_target()?.url("postgres", COPY);
        check_output(&self.run_tool("pg_restore", &url, &[flags, &["dump"]].concat())?)
    }

    /// `pg_restore` goes on after an error, such as a constraint that only its parent can drop.
    fn restore_in_place(&self) -> Result<()> {
        let flags = ["--clean", "--if-exists", "dump"];
        let output = self.run_tool("pg_restore", &self.format_owner_url()?, &flags)?;
        fs::write(self.folder.join("restore.txt"), &output.stderr)?;
        if String::from_utf8_lossy(&output.stderr).contains("errors ignored on restore") {
            return Ok(());
        }
        check_output(&output)
    }

    /// A statement that locks every table can be the victim of a deadlock with the relay.
    fn truncate_all(&self) -> Result<()> {
        let wait = Wait::new("TRUNCATE meets no deadlock", PATIENCE);
        loop {
            match self.run_sql(TRUNCATE_ALL) {
                Err(error) if format!("{error:#}").contains("40P01") => wait.pause()?,
                result => return result,
            }
        }
    }

    fn subscribe(&self) -> Result<()> {
        self.get_target()?.psql(COPY, "CREATE TABLE moved (id int PRIMARY KEY)")?;
        self.run_sql(
            "CREATE TABLE moved (id int PRIMARY KEY); CREATE PUBLICATION move FOR ALL TABLES",
        )?;
        let url = self.format_owner_url()?;
        let sql = format!("CREATE SUBSCRIPTION move CONNECTION '{url}' PUBLICATION move");
        self.get_target()?.psql(COPY, &sql)?;
        self.await_copy("SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel")
    }

    /// Logical replication carries no sequence, and this operator sets none by hand.
    fn catch_up(&mut self) -> Result<()> {
        self.stop()?;
        self.run_sql("INSERT INTO moved VALUES (1)")?;
        self.await_copy("SELECT EXISTS (SELECT FROM moved)")?;
        self.get_target()?.psql(COPY, "DROP SUBSCRIPTION move")?;
        Ok(())
    }

    fn await_copy(&self, condition: &str) -> Result<()> {
        let wait = Wait::new(condition, PATIENCE).every(POLL_INTERVAL * 10);
        wait.until(|| Ok(self.get_target()?.psql(COPY, condition)? == "t"))
    }

    /// Stops the relay, and points it and the application at the copy.
    fn move_to(&mut self, database: &'static str) -> Result<()> {
        self.stop()?;
        if let Some(server) = self.spare.take() {
            self.server = Some(server);
        }
        self.database = database;
        self.grant_select()?;
        self.write_url("first")
    }

    /// Runs relays on the original and on its copy. One is judged; the other writes to a file.
    fn run_both(&mut self, judges_copy: bool) -> Result<()> {
        let other = if judges_copy { "postgres" } else { COPY };
        let url = self.get_server()?.url("postgres", other);
        if judges_copy {
            self.move_to(COPY)?;
        }
        let file = self.folder.join("neighbour.toml");
        let sink = self.format_sink("kind = 'jsonl'\npath = 'neighbour.jsonl'");
        fs::write(&file, self.format_source(&url, "off") + &sink)?;
        check_output(&build_command(&self.binary, &file, "init").output()?)?;
        let command = build_command(&self.binary, &file, "run");
        let neighbour = self.neighbour.insert(Relay::spawn(command, &self.folder, 0)?);
        neighbour.await_start()
    }

    /// Lets events flow again, as far as that is up to the receiver and the supervisor.
    fn release(&mut self) -> Result<()> {
        self.receiver.heal()?;
        if self.has_relay()? { Ok(()) } else { self.start_relay().map(drop) }
    }

    /// Does what a relay that is not ready has asked for since the last call.
    pub(super) fn attend(&mut self) -> Result<()> {
        let said = self.read_news()?;
        let asks = |remedy: &str| said.lines().rfind(|line| line.contains(remedy));
        if let Some(line) = asks("postrider init") {
            self.inits += 1;
            self.run_init()?;
            if line.contains("restart") {
                self.stop()?;
            }
        }
        // A copy without privileges may not know who had them.
        if asks("grant_relay").is_some() {
            self.run_sql(&format!("SELECT postrider.grant_relay('{}')", self.role))?;
        }
        self.release()
    }
}

fn check_output(output: &Output) -> Result<()> {
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
