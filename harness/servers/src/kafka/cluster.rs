//! A Kafka cluster of a test's own.
//!
//! Invariant: when a start returns, every node serves its partitions. Each node is a broker and a
//! controller, so three nodes work while one is down.

use std::net::SocketAddr;

use super::admin::Admin;
use super::node::{CLASS_ARCHIVE, Node, locate_installation};
use super::settings::{
    FOR_TOKENS, Listeners, Logins, Options, WITHOUT_TRANSACTIONS, format_properties,
};
use crate::error::{Error, Result};
use crate::platform::Signal;
use crate::{certificate, programs};

const PORT_TRIES: usize = 20;
/// Java's optimising compiler costs a short run more than it saves.
pub(super) const QUICK_COMPILER: &str = "-XX:TieredStopAtLevel=1";

/// A cluster. It ends with this value.
///
/// ```no_run
/// # use postrider_servers::kafka::{Kafka, Options};
/// # fn main() -> postrider_servers::Result<()> {
/// let mut cluster = Kafka::launch(&Options { nodes: 3, ..Options::default() })?;
/// cluster.admin().create_topic("orders", 1, &[])?;
/// cluster.kill(cluster.admin().describe_partition("orders")?.leader.unwrap_or(0))?;
/// cluster.start_again()?;
/// # Ok(())
/// # }
/// ```
pub struct Kafka {
    nodes: Vec<Node>,
    logins: Option<Logins>,
    has_transactions: bool,
}

impl Kafka {
    /// Starts one node without topics or logins.
    ///
    /// # Errors
    ///
    /// If Kafka is not installed or does not start; the text has its log.
    pub fn start() -> Result<Self> {
        Self::launch(&Options::default())
    }

    /// Starts one node whose listener [`Logins::sasl`] takes the tokens of the token service.
    ///
    /// # Errors
    ///
    /// As [`Self::start`]; also if Java has no compiler.
    pub fn start_with_tokens() -> Result<Self> {
        Self::launch(&Options { logins: true, settings: FOR_TOKENS, ..Options::default() })
    }

    /// Starts a cluster without topics.
    ///
    /// # Errors
    ///
    /// As [`Self::start`].
    pub fn launch(options: &Options) -> Result<Self> {
        let archive = locate_installation(options.release).join(CLASS_ARCHIVE);
        if !archive.is_file() {
            return Err(Error::missing(format!("Apache Kafka {}", options.release)));
        }
        let mut flags = vec![format!("-XX:SharedArchiveFile={}", archive.display())];
        flags.extend((!options.benchmark).then(|| QUICK_COMPILER.to_owned()));
        Self::launch_with_flags(options, &flags)
    }

    pub(super) fn launch_with_flags(options: &Options, java_flags: &[String]) -> Result<Self> {
        for _ in 0..PORT_TRIES {
            let mut cluster = Self::prepare(options, java_flags)?;
            match cluster.start_again() {
                Err(Error::Failed { output, .. }) if output.contains("already in use") => {}
                started => return started.map(|()| cluster),
            }
        }
        Err(Error::failed("starting Kafka", "others took every port that was tried"))
    }

    fn prepare(options: &Options, java_flags: &[String]) -> Result<Self> {
        let all: Vec<_> =
            (0..options.nodes).map(|_| Listeners::find_free()).collect::<Result<_>>()?;
        // 22 characters of base64. No node can join another test's cluster on a reused port.
        let cluster = format!("{:016x}kafkaA", programs::random());
        let mut nodes = Vec::new();
        let mut logins = None;
        for (id, listeners) in all.iter().enumerate() {
            let node = Node::create(options.release, listeners.plain, java_flags.to_vec())?;
            node.prepare(&format_properties(options, &all, id), &cluster, id)?;
            if options.settings == FOR_TOKENS {
                node.compile("TokenValidator.java", include_str!("TokenValidator.java"))?;
            }
            if options.logins {
                certificate::make(node.folder(), &node.folder().join("authority.crt"))?;
                node.write("server.pem", &(node.read("server.key")? + &node.read("server.crt")?))?;
                logins.get_or_insert_with(|| listeners.to_logins(node.folder()));
            }
            nodes.push(node);
        }
        Ok(Self { nodes, logins, has_transactions: options.settings != WITHOUT_TRANSACTIONS })
    }

    /// Starts the nodes that are down, with what they have stored.
    ///
    /// # Errors
    ///
    /// If one does not start; the text has its log.
    pub fn start_again(&mut self) -> Result<()> {
        if self.is_running() {
            return Ok(());
        }
        self.nodes.iter_mut().try_for_each(Node::spawn)?;
        self.nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
        self.admin().wait_until_serving(self.has_transactions)
    }

    /// Stops a node cleanly. It hands its partitions over first. Nodes count from 0.
    ///
    /// # Errors
    ///
    /// If the operating system refuses to wait for it.
    pub fn stop(&mut self, node: usize) -> Result<()> {
        self.nodes[node].end(Signal::TERM)
    }

    /// Kills a node. What it has written stays in the operating system's cache, so nothing is lost.
    ///
    /// # Errors
    ///
    /// As [`Self::stop`].
    pub fn kill(&mut self, node: usize) -> Result<()> {
        self.nodes[node].end(Signal::KILL)
    }

    /// Returns whether all nodes run.
    pub fn is_running(&self) -> bool {
        self.nodes.iter().all(Node::is_running)
    }

    /// Returns the address of node 0.
    pub fn address(&self) -> SocketAddr {
        self.nodes[0].address
    }

    /// Returns the addresses of all nodes.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.address).collect()
    }

    /// Returns node 0's listeners with logins, if the options asked for them.
    pub fn logins(&self) -> Option<&Logins> {
        self.logins.as_ref()
    }

    /// Returns an administrator of the nodes that run now.
    pub fn admin(&self) -> Admin {
        let running = self.nodes.iter().filter(|node| node.is_running());
        Admin::new(running.map(|node| node.address).collect())
    }
}
