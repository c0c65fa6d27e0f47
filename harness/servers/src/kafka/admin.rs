//! What an operator does to a Kafka cluster: topics, users, ACLs, quotas, leaders.
//!
//! Invariant: a change returns only when every running node has applied it.

use std::io;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use super::wire::{Request, Response};
use crate::error::{Error, IoContext, Result};
use crate::programs;

const PATIENCE: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(10);
const TIMEOUT_MS: i32 = 60_000;

const METADATA: i16 = 3;
const FIND_COORDINATOR: i16 = 10;
const CREATE_TOPICS: i16 = 19;
const DELETE_TOPICS: i16 = 20;
const CREATE_ACLS: i16 = 30;
const DELETE_ACLS: i16 = 31;
const CREATE_PARTITIONS: i16 = 37;
const ELECT_LEADERS: i16 = 43;
const ALTER_CONFIGS: i16 = 44;
const REASSIGN_PARTITIONS: i16 = 45;
const DESCRIBE_QUOTAS: i16 = 48;
const ALTER_QUOTAS: i16 = 49;
const ALTER_SCRAM: i16 = 51;
const DESCRIBE_TRANSACTIONS: i16 = 65;

/// Codes of a cluster in the middle of an election: timed out, no coordinator, too few brokers for
/// the replicas, not the controller.
const RETRIED: [i16; 4] = [7, 15, 38, 41];
const TOPIC_ALREADY_EXISTS: i16 = 36;
const TRANSACTIONAL_ID_NOT_FOUND: i16 = 105;

/// The flag `validate_only`, and other flags that are off.
const NO: i8 = 0;
/// The default of the broker, or a null array.
const UNSET: i16 = -1;
const SCRAM_SALT: &str = "postrider";
const SCRAM_ITERATIONS: i32 = 4_096;

/// What an ACL is about, by Kafka's codes.
#[derive(Debug, Clone, Copy)]
pub enum Resource {
    /// A topic.
    Topic = 2,
    /// A transactional id.
    TransactionalId = 5,
}

/// What an ACL allows, by Kafka's codes. `Read` and `Write` include `Describe`.
#[derive(Debug, Clone, Copy)]
pub enum Operation {
    /// Fetching records.
    Read = 3,
    /// Sending records.
    Write = 4,
    /// Seeing that the resource exists.
    Describe = 8,
}

/// The state of a partition.
#[derive(Debug, Clone, Copy)]
pub struct Partition {
    /// The node that leads it, if any.
    pub leader: Option<usize>,
    /// How many replicas are in sync.
    pub in_sync: usize,
}

/// An administrator. Each method blocks, and fails with Kafka's error code if it is refused.
#[derive(Debug, Clone)]
pub struct Admin {
    nodes: Vec<SocketAddr>,
}

type CodeReader = fn(&mut Response) -> io::Result<i16>;
/// Most answers have an array of results, each with a name and then a code, or with a code first.
const AFTER_NAME: CodeReader = |answer| answer.skip_count()?.skip_text()?.i16();
const FIRST: CodeReader = |answer| answer.skip_count()?.i16();

#[expect(clippy::missing_errors_doc, reason = "the type says it once for all methods")]
impl Admin {
    pub(super) fn new(nodes: Vec<SocketAddr>) -> Self {
        Self { nodes }
    }

    /// Creates a topic with a replica on each node.
    pub fn create_topic(&self, name: &str, partitions: i32, set: &[(&str, &str)]) -> Result<()> {
        let replicas = i16::try_from(self.nodes.len()).unwrap_or(UNSET);
        let topic = Request::new(CREATE_TOPICS, 4).count(1).text(name).i32(partitions);
        let topic = topic.i16(replicas).count(0).count(set.len());
        let topic = set.iter().fold(topic, |topic, (key, value)| topic.text(key).text(value));
        self.change("create a topic", &topic.i32(TIMEOUT_MS).i8(NO), AFTER_NAME)
    }

    /// Deletes a topic.
    pub fn delete_topic(&self, name: &str) -> Result<()> {
        let request = Request::new(DELETE_TOPICS, 1).count(1).text(name).i32(TIMEOUT_MS);
        self.change("delete a topic", &request, AFTER_NAME)
    }

    /// Raises the number of a topic's partitions.
    pub fn set_partitions(&self, name: &str, partitions: i32) -> Result<()> {
        let request = Request::new(CREATE_PARTITIONS, 0).count(1).text(name).i32(partitions);
        self.change("add partitions", &request.i32(UNSET.into()).i32(TIMEOUT_MS).i8(NO), AFTER_NAME)
    }

    /// Changes one setting of a topic.
    pub fn configure_topic(&self, name: &str, key: &str, value: &str) -> Result<()> {
        const SET: i8 = 0;
        let topic = Request::new(ALTER_CONFIGS, 0).count(1).i8(Resource::Topic as i8).text(name);
        self.change(
            "configure a topic",
            &topic.count(1).text(key).i8(SET).text(value).i8(NO),
            FIRST,
        )
    }

    /// Adds a user of both SCRAM mechanisms, or changes its password.
    pub fn set_password(&self, user: &str, password: &str) -> Result<()> {
        for (mechanism, bits) in [(1, 256), (2, 512)] {
            let salted = salt_password(password, bits)?;
            let request = Request::new_flexible(ALTER_SCRAM, 0).count(0).count(1).text(user);
            let request = request.i8(mechanism).i32(SCRAM_ITERATIONS).text(SCRAM_SALT);
            let request = request.count(salted.len()).raw(&salted).end().end();
            self.change("set a password", &request, AFTER_NAME)?;
        }
        Ok(())
    }

    /// Allows a user an operation on all resources whose names begin with `prefix`.
    pub fn grant(&self, user: &str, what: Operation, on: Resource, prefix: &str) -> Result<()> {
        self.change("add an ACL", &describe_acl(CREATE_ACLS, user, what, on, prefix), FIRST)
    }

    /// Takes back a [`Self::grant`].
    pub fn revoke(&self, user: &str, what: Operation, on: Resource, prefix: &str) -> Result<()> {
        self.change("delete an ACL", &describe_acl(DELETE_ACLS, user, what, on, prefix), FIRST)
    }

    /// Limits the bytes a second that producers with this `client.id` may send, or lifts the limit.
    pub fn set_quota(&self, client: &str, bytes: Option<f64>) -> Result<()> {
        self.change("set a quota", &describe_quota(client, bytes), FIRST)
    }

    /// Returns the state of a topic's partition 0.
    pub fn describe_partition(&self, topic: &str) -> Result<Partition> {
        let request = Request::new(METADATA, 4).count(1).text(topic).i8(NO);
        self.send_request("describe a topic", &request, |answer| {
            for _broker in 0..answer.count()? {
                answer.skip(4)?.skip_text()?.skip(4)?.skip_text()?;
            }
            // The cluster's id and controller; the topic's code, name and flag.
            answer.skip_text()?.skip(4)?.skip_count()?.skip(2)?.skip_text()?.skip(1)?;
            for _partition in 0..answer.count()? {
                let index = answer.skip(2)?.i32()?;
                let leader = answer.i32()?;
                let replicas = answer.count()?;
                let in_sync = answer.skip(4 * replicas)?.count()?;
                if index == 0 {
                    return Ok(Partition { leader: usize::try_from(leader).ok(), in_sync });
                }
                answer.skip(4 * in_sync)?;
            }
            Err(io::ErrorKind::NotFound.into())
        })
    }

    /// Puts a topic's partition 0 on these nodes. Returns when all are in sync and the first leads.
    pub fn assign_partition(&self, topic: &str, nodes: &[usize]) -> Result<()> {
        let assign = Request::new_flexible(REASSIGN_PARTITIONS, 0).i32(TIMEOUT_MS).count(1);
        let assign = assign.text(topic).count(1).i32(0).count(nodes.len());
        let ids = nodes.iter().map(|node| i32::try_from(*node).unwrap_or(i32::MAX));
        let assign = ids.fold(assign, Request::i32).end().end().end();
        self.change("reassign a partition", &assign, Response::i16)?;
        let elect = Request::new(ELECT_LEADERS, 0).count(1).text(topic).count(1).i32(0);
        let elect = elect.i32(TIMEOUT_MS);
        wait_until("elect a leader", || {
            self.send_request("elect a leader", &elect, |_| Ok(()))?;
            let Partition { leader, in_sync } = self.describe_partition(topic)?;
            Ok(leader == nodes.first().copied() && in_sync == nodes.len())
        })?;
        self.wait_until_applied()
    }

    /// Waits until a single broker has forgotten a transactional id.
    pub fn wait_until_expired(&self, id: &str) -> Result<()> {
        let request = Request::new_flexible(DESCRIBE_TRANSACTIONS, 0).count(1).text(id).end();
        let what = "wait for a transactional id to expire";
        wait_until(what, || {
            Ok(self.send_request(what, &request, FIRST)? == TRANSACTIONAL_ID_NOT_FOUND)
        })
    }

    /// Waits for the coordinators of groups and transactions. The first request makes their topics.
    pub(super) fn wait_until_serving(&self, has_transactions: bool) -> Result<()> {
        for kind in 0..=i8::from(has_transactions) {
            let request = Request::new(FIND_COORDINATOR, 1).text("any").i8(kind);
            self.send_until_done("find a coordinator", &request, Response::i16)?;
        }
        self.wait_until_applied()
    }

    fn change(&self, what: &str, request: &Request, read_code: CodeReader) -> Result<()> {
        self.send_until_done(what, request, read_code)?;
        self.wait_until_applied()
    }

    fn send_until_done(&self, what: &str, request: &Request, read_code: CodeReader) -> Result<()> {
        let mut is_retry = false;
        wait_until(what, || match self.send_request(what, request, read_code)? {
            0 => Ok(true),
            TOPIC_ALREADY_EXISTS if is_retry => Ok(true),
            code if RETRIED.contains(&code) => {
                is_retry = true;
                Ok(false)
            }
            code => Err(Error::failed(what, format!("Kafka's error code {code}"))),
        })
    }

    /// Nodes apply changes in order, but show each one a moment before it takes effect. So all
    /// earlier changes are in effect once a node has shown a marker, and then its removal.
    fn wait_until_applied(&self) -> Result<()> {
        let what = "wait for a change";
        let marker = format!("marker-{}", programs::random());
        let find = Request::new(DESCRIBE_QUOTAS, 0).count(1).text("client-id").i8(NO);
        let find = find.text(&marker).i8(NO);
        for quota in [Some(1.0), None] {
            self.send_until_done(what, &describe_quota(&marker, quota), FIRST)?;
            for node in &self.nodes {
                let count = || find.send(*node)?.skip(2)?.skip_text()?.count();
                let count = || count().during(|| what.to_owned());
                wait_until(what, || Ok((count()? > 0) == quota.is_some()))?;
            }
        }
        Ok(())
    }

    fn send_request<T>(
        &self,
        what: &str,
        request: &Request,
        read: impl FnOnce(&mut Response) -> io::Result<T>,
    ) -> Result<T> {
        let node = self.nodes.first().ok_or_else(|| Error::failed(what, "no node runs"))?;
        request.send(*node).and_then(|mut answer| read(&mut answer)).during(|| what.to_owned())
    }
}

fn wait_until(what: &str, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    while !is_done()? {
        if Instant::now() >= deadline {
            return Err(Error::failed(what, "Kafka did not do it in time"));
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

fn describe_acl(key: i16, user: &str, what: Operation, on: Resource, prefix: &str) -> Request {
    const PREFIXED: i8 = 4;
    const ALLOW: i8 = 3;
    let resource = Request::new(key, 1).count(1).i8(on as i8).text(prefix).i8(PREFIXED);
    resource.text(&format!("User:{user}")).text("*").i8(what as i8).i8(ALLOW)
}

fn describe_quota(client: &str, bytes: Option<f64>) -> Request {
    let entity = Request::new(ALTER_QUOTAS, 0).count(1).count(1).text("client-id").text(client);
    let value = bytes.unwrap_or_default().to_be_bytes();
    entity.count(1).text("producer_byte_rate").raw(&value).i8(bytes.is_none().into()).i8(NO)
}

/// Returns SCRAM's `SaltedPassword` (RFC 5802) for SHA-2 with this many bits.
fn salt_password(password: &str, bits: usize) -> Result<Vec<u8>> {
    let mut openssl = Command::new(programs::find("openssl")?);
    openssl.args(["kdf", "-keylen", &(bits / 8).to_string()]);
    for option in [
        format!("digest:SHA{bits}"),
        format!("pass:{password}"),
        format!("salt:{SCRAM_SALT}"),
        format!("iter:{SCRAM_ITERATIONS}"),
    ] {
        openssl.args(["-kdfopt", &option]);
    }
    let hex = programs::finish("openssl kdf", openssl.arg("PBKDF2"))?;
    let bytes = hex.trim().split(':').map(|byte| u8::from_str_radix(byte, 16));
    bytes.collect::<std::result::Result<_, _>>().map_err(|_| Error::failed("openssl kdf", hex))
}
