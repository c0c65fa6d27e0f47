//! A fleet in a folder, and the application that writes to its members.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use postrider_kinds::KINDS;
use postrider_settings::Lookup;
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::config::{Requirement, load_deployment};
use crate::fleet::context::Message;
use crate::fleet::supervisor::Supervisor;
use crate::fleet::{Fleet, FleetHandle, MemberSnapshot, MemberState};
use crate::start::RouteOptions;

/// `poll_every` is so long that no poll can hide a missed change token.
pub(super) const FLEET: &str = "[[sink]]\nkind = 'jsonl'\npath = '{member}.jsonl'\n\
    [fleet]\nfolder = 'members'\nrefresh_every = '50ms'\nwatch_every = '50ms'\n\
    poll_every = '1d'\nmax_backoff = '200ms'\n";
pub(super) const SQLITE: &str = "[source]\nkind = 'sqlite'\nurl = '{member}.db'\npartitions = 1\n";
pub(super) const APPEND: &str = "INSERT INTO postrider_append (key, topic, type, content_type, \
    payload) VALUES ('k', 't', 'y', 'application/json', '{}');";

pub(super) struct Home(TempDir);

impl Home {
    pub(super) fn new(config: &str, members: &[&str]) -> Self {
        let home = Self(tempfile::tempdir().unwrap());
        std::fs::create_dir(home.path("members")).unwrap();
        home.write("postrider.toml", config);
        members.iter().for_each(|name| home.write(&format!("members/{name}.toml"), ""));
        home
    }

    pub(super) fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    pub(super) fn write(&self, file: &str, text: &str) {
        std::fs::write(self.path("new"), text).unwrap();
        std::fs::rename(self.path("new"), self.path(file)).unwrap();
    }

    pub(super) fn load(&self) -> Fleet {
        let options = RouteOptions { init: true, ..RouteOptions::default() };
        let path = self.path("postrider.toml");
        let file = load_deployment(KINDS, &path, Requirement::SourceAndSinks, Lookup::Resolve);
        Fleet::new(file.unwrap(), options).unwrap()
    }

    pub(super) fn execute(&self, member: &str, sql: &str) -> rusqlite::Connection {
        let database = rusqlite::Connection::open(self.path(&format!("{member}.db"))).unwrap();
        database.busy_timeout(Duration::from_secs(60)).unwrap();
        database.execute_batch(sql).unwrap();
        database
    }

    pub(super) fn count_lines(&self, name: &str) -> usize {
        let text = std::fs::read_to_string(self.path(&format!("{name}.jsonl")));
        text.unwrap_or_default().lines().count()
    }
}

pub(super) struct Fixture {
    pub(super) supervisor: Supervisor,
    pub(super) handle: FleetHandle,
    _watching: JoinSet<()>,
    pub(super) home: Home,
    deadline: Instant,
}

impl Fixture {
    pub(super) fn start(home: Home) -> Self {
        let fleet = home.load();
        let handle = fleet.handle();
        let (supervisor, watching) = fleet.start();
        let deadline = Instant::now() + Duration::from_secs(110);
        Self { supervisor, handle, _watching: watching, home, deadline }
    }

    pub(super) fn member(&self, name: &str) -> MemberSnapshot {
        self.handle.view_member(name).map(|view| view.local).unwrap_or_default()
    }

    pub(super) async fn receive(&mut self) -> Message {
        assert!(Instant::now() < self.deadline, "{:#?}", self.handle.list_members());
        self.supervisor.receive().await
    }

    pub(super) fn pass(&mut self, message: Message) {
        self.supervisor.handle(message);
        for (id, action) in self.supervisor.decide() {
            self.supervisor.apply(id, action);
        }
    }

    pub(super) async fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        while !is_done(self) {
            let message = self.receive().await;
            self.pass(message);
        }
    }

    /// Runs the fleet until a message matches, and returns that message without passing it to the
    /// supervisor.
    pub(super) async fn intercept(&mut self, is_wanted: fn(&Message) -> bool) -> Message {
        loop {
            match self.receive().await {
                message if is_wanted(&message) => return message,
                message => self.pass(message),
            }
        }
    }

    pub(super) async fn wait_for_state(&mut self, name: &str, state: MemberState) {
        self.run_until(|fixture| fixture.member(name).state == state).await;
    }

    pub(super) async fn wait_for_lines(&mut self, name: &str, count: usize) {
        self.run_until(|fixture| fixture.home.count_lines(name) >= count).await;
    }

    pub(super) async fn wait_for_relay(&mut self, name: &str) {
        self.run_until(|all| all.handle.find_route(name).is_some_and(|one| one.is_ready())).await;
    }
}
