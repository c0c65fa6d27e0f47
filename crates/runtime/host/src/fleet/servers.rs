//! Reads the change tokens of each server's databases, and sends them to the supervisor. A change
//! token is a value from the server's statistics that changes after each write to a database.
//!
//! Invariant: a token that cannot be read is reported as missing, so no member relies on an old
//! token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use postrider_adapter::fleet_codes::FLEET_WATCH;
use postrider_adapter::{ActivityMark, ServerWatch};
use postrider_core::{Error, Result};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::board::Concern;
use super::context::{Context, Message};
use super::member::WorkChecker;
use super::schedule::{Id, Server};

/// The timeout for reading a server's statistics. It equals the default timeout for connecting.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// This many members' logins are tried before the server counts as unreadable.
const TRIED_LOGINS: usize = 3;
/// The shortest pause after a failed read, because the server may log each refused login.
const RETRY_EVERY: Duration = Duration::from_secs(2);

/// The members of one server.
type Databases = BTreeMap<Id, Arc<WorkChecker>>;

/// Runs one task for each server that has a member which can sleep. The task polls the server's
/// statistics, to detect writes to the members' databases.
pub(super) struct Servers {
    context: Arc<Context>,
    every: Duration,
    permits: Arc<Semaphore>,
    lists: BTreeMap<Server, watch::Sender<Databases>>,
    tasks: JoinSet<()>,
}

impl Servers {
    pub(super) fn new(context: Arc<Context>, every: Duration) -> Self {
        let permits = Arc::new(Semaphore::new(context.limits.max_watches()));
        Self { context, every, permits, lists: BTreeMap::new(), tasks: JoinSet::new() }
    }

    pub(super) fn add(&mut self, server: &Server, id: Id, database: Arc<WorkChecker>) {
        if let Some(list) = self.lists.get(server) {
            return list.send_modify(|list| drop(list.insert(id, database)));
        }
        let (list, databases) = watch::channel(Databases::from([(id, database)]));
        self.lists.insert(Arc::clone(server), list);
        let context = Arc::clone(&self.context);
        let watcher = ServerWatcher { context, server: Arc::clone(server), databases, login: 0 };
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(watcher.run(Arc::clone(&self.permits), self.every));
        self.check_count();
    }

    pub(super) fn remove(&mut self, server: &Server, id: Id) {
        let Some(list) = self.lists.get(server) else { return };
        list.send_modify(|list| drop(list.remove(&id)));
        if list.borrow().is_empty() {
            self.lists.remove(server);
            self.check_count();
        }
    }

    fn check_count(&self) {
        let most = self.context.limits.max_watches();
        let problem = (self.lists.len() > most).then(|| {
            FLEET_WATCH
                .notice(format!(
                    "only {most} servers are watched, so the members of the others wake later"
                ))
                .with_remedy("raise [fleet] max_connections to four times the number of servers")
        });
        self.context.board().set_problem(Concern::TooManyServers, problem);
    }
}

struct ServerWatcher {
    context: Arc<Context>,
    server: Server,
    databases: watch::Receiver<Databases>,
    /// The member whose login was used last.
    login: Id,
}

impl ServerWatcher {
    /// Runs until the server has no member.
    async fn run(mut self, permits: Arc<Semaphore>, every: Duration) {
        let mut databases = self.databases.clone();
        tokio::select! {
            () = async { while databases.changed().await.is_ok() {} } => {}
            () = self.send_tokens(&permits, every) => {}
        }
        self.context.board().set_problem(Concern::Server(Arc::clone(&self.server)), None);
    }

    async fn send_tokens(&mut self, permits: &Semaphore, every: Duration) {
        let _permit = permits.acquire().await;
        let Some(_reservation) = self.context.reserve(Arc::clone(&self.server), 1).await else {
            return;
        };
        let mut open = None;
        let mut failures = 0;
        loop {
            let databases = self.databases.borrow().clone();
            let read = self.read_tokens(&mut open, &databases).await;
            failures = if read.is_ok() { 0 } else { failures + 1 };
            if (1..TRIED_LOGINS).contains(&failures) {
                continue;
            }
            // A server with only one member gets no problem of its own, because that member reports
            // the failure.
            let problem = match &read {
                Err(error) if databases.len() > 1 => Some(FLEET_WATCH.notice(format!(
                    "cannot read the statistics of {}, so its members wake later: {}",
                    self.server,
                    error.chain()
                ))),
                _ => None,
            };
            self.context.board().set_problem(Concern::Server(Arc::clone(&self.server)), problem);
            let tokens = read.unwrap_or_default().into_iter().chain(std::iter::repeat(None));
            self.context.send(Message::ChangeTokens(databases.into_keys().zip(tokens).collect()));
            tokio::time::sleep(if failures > 0 { every.max(RETRY_EVERY) } else { every }).await;
        }
    }

    /// Reads each database's change token, which shows writes, over the connection in `open`. After
    /// a failure, or when the member whose login was used has left, a new connection is opened with
    /// the next member's login.
    async fn read_tokens(
        &mut self,
        open: &mut Option<Box<dyn ServerWatch>>,
        databases: &Databases,
    ) -> Result<Vec<Option<ActivityMark>>> {
        let mut watch = match open.take() {
            Some(watch) if databases.contains_key(&self.login) => watch,
            _ => {
                let next = databases.range(self.login + 1..).chain(databases).next();
                let Some((id, checker)) = next else { return Ok(Vec::new()) };
                self.login = *id;
                checker.finder.watch_server()
            }
        };
        let names = Vec::from_iter(databases.values().map(|checker| checker.database.as_str()));
        let read = tokio::time::timeout(READ_TIMEOUT, watch.read_marks(&names)).await;
        let tokens = read.map_err(|_| Error::transient("no answer in time"))??;
        *open = Some(watch);
        Ok(tokens)
    }
}
