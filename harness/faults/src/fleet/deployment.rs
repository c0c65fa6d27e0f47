//! A fleet's servers, relays and list of members, and what each step does to them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use postrider_servers::postgres::{Options, Server};
use postrider_servers::wait::Wait;
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use rustix::process::Signal;

use super::list::{List, Mistake};
use super::plan::{CONTROL, LEASE_TTL, NEWCOMERS, Plan, RELAYS, Step};
use crate::destination::Destination;
use crate::play::SETTLE_WITHIN;
use crate::proxies::Proxies;
use crate::relays::{Relay, RelaySource, STOP_WITHIN, Setup, Target, build_command};
use crate::routing::session::Address;

const USER: &str = "postgres";
/// The members' template on their servers, and the control database on its own.
const FIRST_DATABASE: &str = "first";
const QUICK_COPY: &str = "STRATEGY file_copy";
/// A commit survives a kill, and only writers and relays change the statistics.
const SERVER_SETTINGS: &str = "synchronous_commit = on\nautovacuum = off\njit = off";
/// Few partitions and ticks keep a schedule cheap.
const SOURCE_SETTINGS: &str = "kind = 'postgres-feed'\npartitions = 2\ntick_interval = '100ms'\n";
/// The slow poll is so rare that it does not hide a lost wake-up.
const FLEET_SETTINGS: &str = "slots = 32\nrefresh_every = '1s'\nsleep_after = '2s'\n\
    poll_every = '1d'\nmax_backoff = '2s'\n";
const REPORT_WITHIN: Duration = Duration::from_secs(30);
const FEW_CONNECTIONS: &str = "max_server_connections = 8\nturn = '2s'\n";

pub(super) struct Deployment<'a> {
    /// By their number in the plan. They come first, so that they end before the servers.
    relays: BTreeMap<usize, Relay>,
    stopping: Vec<Relay>,
    starts: usize,
    /// Between each relay and the control database.
    proxies: Proxies,
    servers: Vec<Server>,
    list: List,
    setup: Setup,
    plan: &'a Plan,
}

impl<'a> Deployment<'a> {
    pub(super) fn create(
        plan: &'a Plan,
        binary: &Path,
        folder: &Path,
        receiver: &dyn Destination,
    ) -> Result<Self> {
        let servers = (0..=CONTROL).map(|number| launch_server(plan, number));
        let servers = servers.collect::<Result<Vec<_>>>()?;
        let proxies = Proxies::start(([127, 0, 0, 1], servers[CONTROL].port()).into(), RELAYS)?;
        std::fs::create_dir(folder.join("members"))?;
        let list = if plan.has_query { "query = 'TABLE member'" } else { "folder = 'members'" };
        let limits = if plan.has_few_connections { FEW_CONNECTIONS } else { "" };
        let settings = proxies.relays.iter().map(|proxy| {
            format!(
                "{SOURCE_SETTINGS}[fleet]\n{list}\n{FLEET_SETTINGS}{limits}\
                 [fleet.control]\nurl = 'postgres://{USER}@127.0.0.1:{}/{FIRST_DATABASE}'\n",
                proxy.port()
            )
        });
        let mut targets = receiver.list_targets("sink");
        if let [(_, Target::Sink(settings))] = &mut targets[..] {
            // The receiver is never silent here, so only a busy machine would reach a short one.
            *settings = settings.replace("timeout = \"1500ms\"\n", "");
        }
        let source = RelaySource { settings: settings.collect(), from: "" };
        let setup = Setup::new(binary, folder, source, targets, LEASE_TTL);
        let list = List { listed: (0..plan.members - NEWCOMERS).collect(), mistakes: Vec::new() };
        let (relays, stopping, starts) = Default::default();
        let mut new = Self { relays, stopping, starts, proxies, servers, list, setup, plan };
        (0..CONTROL).try_for_each(|server| new.create_members(server))?;
        if let [(_, Target::Sink(settings))] = &mut new.setup.targets[..] {
            // The receiver takes only keys that begin with the path.
            *settings = settings.replacen("/\"\n", "/{member}/\"\n", 1);
            ensure!(settings.contains("{member}"), "the receiver's URL has changed its form");
        }
        Ok(new)
    }

    /// All but the newcomers inherit checkpoints, so they begin asleep and cost no first start.
    fn create_members(&mut self, server: usize) -> Result<()> {
        let mut session =
            Address::Postgres(self.servers[server].url(USER, "postgres")).connect()?;
        let mut copy = |members: Range<usize>| {
            members.filter(|n| n % CONTROL == server).try_for_each(|n| {
                let sql = format!("CREATE DATABASE m{n} TEMPLATE {FIRST_DATABASE} {QUICK_COPY}");
                session.query(&sql).map(drop)
            })
        };
        copy(self.plan.members - NEWCOMERS..self.plan.members)?;
        let url = self.servers[server].url(USER, FIRST_DATABASE);
        let mut single = self.setup.clone();
        single.source.settings = vec![format!("{SOURCE_SETTINGS}url = '{url}'\n")];
        let mut relay = single.start(0, 0, None)?;
        let mut template = Address::Postgres(url).connect()?;
        let sql = "SELECT count(position) FROM postrider.checkpoint";
        self.wait_for("the template has checkpoints", move || Ok(template.query(sql)? == [2]))?;
        relay.stop(STOP_WITHIN)?;
        copy(0..self.plan.members - NEWCOMERS)
    }

    pub(super) fn start(&mut self) -> Result<()> {
        self.write_list()?;
        let file = self.setup.folder.join("init.toml");
        std::fs::write(&file, self.setup.format_config(0, 0))?;
        let init = build_command(&self.setup.binary, &file, "init").output()?;
        ensure!(init.status.success(), "init failed: {}", String::from_utf8_lossy(&init.stderr));
        (0..RELAYS).try_for_each(|relay| self.apply(Step::StartRelay(relay)))?;
        self.wait_for_relays()
    }

    fn wait_for_relays(&mut self) -> Result<()> {
        for number in Vec::from_iter(self.relays.values().map(|relay| relay.number)) {
            let log = self.setup.folder.join(format!("relay-{number}.log"));
            let has_started = || Ok(std::fs::read_to_string(&log)?.contains("fleet_started"));
            self.wait_for(&format!("relay {number} has started"), has_started)?;
        }
        Ok(())
    }

    /// Fails if it takes too long, or if a relay ends by itself.
    pub(super) fn wait_for(
        &mut self,
        what: &str,
        mut is_done: impl FnMut() -> Result<bool>,
    ) -> Result<()> {
        let wait = Wait::new(what, SETTLE_WITHIN).every(Duration::from_millis(100));
        while !is_done()? {
            self.check_relays()?;
            wait.pause()?;
        }
        Ok(())
    }

    pub(super) fn list_mistakes(&self) -> Vec<Mistake> {
        self.list.mistakes.clone()
    }

    /// Waits until a running relay has logged each member that a mistake stops, or the empty list.
    pub(super) fn wait_for_reports(&mut self) -> Result<()> {
        let stopped = self.list.mistakes.iter().flat_map(|mistake| mistake.list_stopped());
        let mut reports = Vec::from_iter(stopped.map(|n| format!("member=\"m{n}\"")));
        if self.list.list_rows().is_empty() {
            reports = vec!["fleet.shrunk".to_owned()];
        }
        let what = format!("the log reports {reports:?}");
        let wait = Wait::new(&what, REPORT_WITHIN).every(Duration::from_millis(200));
        loop {
            for relay in self.relays.values() {
                let log = relay.read_log()?;
                let problems = Vec::from_iter(log.lines().filter(|line| line.contains("\"fleet.")));
                reports.retain(|report| !problems.iter().any(|line| line.contains(report)));
            }
            if reports.is_empty() {
                return Ok(());
            }
            self.check_relays()?;
            wait.pause()?;
        }
    }

    fn check_relays(&mut self) -> Result<()> {
        for relay in self.relays.values_mut() {
            if let Some(status) = relay.try_wait()? {
                bail!("relay {} ended by itself with {status}", relay.number);
            }
        }
        Ok(())
    }

    pub(super) fn apply(&mut self, step: Step) -> Result<()> {
        self.check_relays()?;
        match step {
            Step::KillRelay(relay) => self.relays.remove(&relay).context("find a relay")?.kill()?,
            Step::StopRelay(relay) => {
                self.relays[&relay].send_signal(Signal::TERM)?;
                self.stopping.extend(self.relays.remove(&relay));
            }
            Step::StartRelay(relay) => {
                self.starts += 1;
                self.relays.insert(relay, self.setup.start(self.starts, relay, None)?);
            }
            Step::PauseRelay(relay) => self.relays[&relay].send_signal(Signal::STOP)?,
            Step::ContinueRelay(relay) => self.relays[&relay].send_signal(Signal::CONT)?,
            Step::KillServer(server) => self.servers[server].kill()?,
            Step::StartServer(server) => {
                self.servers[server].start()?;
                self.write_list()?;
            }
            Step::CutOffControl(side, how) => self.proxies.disturb(side, how),
            Step::ReconnectControl(side, how) => self.proxies.restore(side, how),
            Step::RemoveMember(member) => {
                self.list.listed.remove(&member);
                self.write_list()?;
            }
            Step::AddMember(member) => {
                self.list.listed.insert(member);
                self.write_list()?;
            }
            Step::EditWrongly(mistake) => {
                self.list.mistakes.push(mistake);
                self.write_list()?;
            }
            Step::CorrectList => {
                self.list.mistakes.clear();
                self.write_list()?;
            }
        }
        Ok(())
    }

    /// A control database that is down gets the list at its next start.
    fn write_list(&self) -> Result<()> {
        let rows = self.list.list_rows();
        if !self.plan.has_query {
            return (0..self.plan.members).try_for_each(|member| self.write_file(member, &rows));
        }
        if self.servers[CONTROL].pid().is_some() {
            let inserts = rows.iter().map(|(n, database)| {
                let url = database.map_or("NULL".to_owned(), |own| format!("'{}'", self.url(own)));
                format!("INSERT INTO member VALUES ('m{n}', {url});")
            });
            let sql = format!("DELETE FROM member; {}", String::from_iter(inserts));
            self.servers[CONTROL].psql(FIRST_DATABASE, &sql)?;
        }
        Ok(())
    }

    fn write_file(&self, member: usize, rows: &BTreeMap<usize, Option<usize>>) -> Result<()> {
        let file = self.setup.folder.join(format!("members/m{member}.toml"));
        let format_url = |database| format!("[source]\nurl = '{}'\n", self.url(database));
        let text = rows.get(&member).map(|database| database.map(format_url).unwrap_or_default());
        if text == std::fs::read_to_string(&file).ok() {
            return Ok(());
        }
        let Some(text) = text else { return Ok(std::fs::remove_file(file)?) };
        let draft = file.with_extension("new");
        std::fs::write(&draft, text)?;
        Ok(std::fs::rename(draft, file)?)
    }

    fn url(&self, member: usize) -> String {
        self.servers[member % CONTROL].url(USER, &format!("m{member}"))
    }

    pub(super) fn locate(&self, member: usize) -> Address {
        Address::Postgres(self.url(member))
    }

    /// Stops the relays in order.
    pub(super) fn stop(&mut self) -> Result<()> {
        self.wait_for_relays()?;
        (0..RELAYS).try_for_each(|relay| self.apply(Step::StopRelay(relay)))?;
        self.stopping.iter_mut().try_for_each(|relay| relay.finish(STOP_WITHIN))
    }

    /// Makes every database readable and still, also after a schedule that broke off.
    pub(super) fn prepare_verdict(&mut self) -> Result<()> {
        self.relays.clear();
        self.stopping.clear();
        Ok(self.servers.iter().try_for_each(Server::start)?)
    }
}

fn launch_server(plan: &Plan, number: usize) -> Result<Server> {
    let server = Options::new(plan.version).setting(SERVER_SETTINGS).launch()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut session = Address::Postgres(server.url(USER, "postgres")).connect()?;
    session.query(&format!("CREATE DATABASE {FIRST_DATABASE} {QUICK_COPY}"))?;
    let config = PostgresConfig::new(server.url(USER, FIRST_DATABASE)).partitions(2);
    runtime.block_on(async { PostgresStore::open(config).await.map(drop) })?;
    // This closes the store's connections, which a template must not have.
    drop(runtime);
    let list = "CREATE TABLE member (name text, url text)";
    server
        .psql(FIRST_DATABASE, if number == CONTROL { list } else { include_str!("member.sql") })?;
    Ok(server)
}
