//! The configuration of a Kafka node.
//!
//! Invariant: a test's own settings come last, so they replace the others.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::error::Result;
use crate::ports::reserve_address;

/// The release that most tests run against. `kafka-pom.xml` names it too.
pub const NEWEST: &str = "4.4.0";
/// The first and last patch of each supported minor version.
pub const RELEASES: [&str; 11] = [
    "3.9.0", "3.9.2", "4.0.0", "4.0.2", "4.1.0", "4.1.2", "4.2.0", "4.2.2", "4.3.0", "4.3.2",
    NEWEST,
];

/// The one user of SASL/PLAIN. It has no rights until a test grants them.
pub const PLAIN_USER: &str = "plain";
/// Its password.
pub const PLAIN_PASSWORD: &str = "s3cret,p=4ss";

/// Heartbeats keep their defaults. Their interval is also the timeout of a node's registration, so
/// a short one keeps a node from starting on a busy machine.
const FOR_ALL: &str = "process.roles=broker,controller
controller.listener.names=CONTROLLER
inter.broker.listener.name=PLAINTEXT
log.dirs=data
metadata.max.idle.interval.ms=0
group.initial.rebalance.delay.ms=0
offsets.topic.num.partitions=1
transaction.abort.timed.out.transaction.cleanup.interval.ms=1000
log.cleaner.dedupe.buffer.size=2097152
log.index.size.max.bytes=65536
auto.leader.rebalance.enable=false
";
/// Tests send records with timestamps of 1970, which must not expire.
const FOR_TESTS: &str = "log.retention.ms=-1
num.network.threads=1
num.io.threads=2
background.threads=2
group.coordinator.threads=1
";

/// Makes the listener without TLS take tokens, and end each session when its token expires.
pub(super) const FOR_TOKENS: &str = "super.users=User:ANONYMOUS;User:relay
listener.name.sasl.sasl.enabled.mechanisms=OAUTHBEARER
listener.name.sasl.oauthbearer.connections.max.reauth.ms=3600000
listener.name.sasl.oauthbearer.sasl.server.callback.handler.class=TokenValidator
listener.name.sasl.oauthbearer.sasl.jaas.config=\
org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required;
";

/// As [`Options::settings`]: Kafka's own default, with which one node cannot start transactions.
pub const WITHOUT_TRANSACTIONS: &str = "transaction.state.log.replication.factor=3";

/// How a cluster is started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// One of [`RELEASES`].
    pub release: &'static str,
    /// 1 or 3. With three, topics have three replicas and `min.insync.replicas=2`.
    pub nodes: usize,
    /// Adds [listeners with logins](Logins), and checks ACLs.
    pub logins: bool,
    /// Uses Kafka's own thread counts and Java's optimising compiler. A start costs more.
    pub benchmark: bool,
    /// More lines of `server.properties`.
    pub settings: &'static str,
}

impl Default for Options {
    fn default() -> Self {
        Self { release: NEWEST, nodes: 1, logins: false, benchmark: false, settings: "" }
    }
}

/// The listeners that ask for a login: PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512.
#[derive(Debug, Clone)]
pub struct Logins {
    /// Without TLS.
    pub sasl: SocketAddr,
    /// With TLS.
    pub tls: SocketAddr,
    /// With TLS, and the client must show a certificate.
    pub mutual_tls: SocketAddr,
    /// The folder of `authority.crt`, `server.crt` and `server.key`. Clients may use them too.
    pub certificates: PathBuf,
}

/// The addresses of a node.
#[derive(Clone, Copy)]
pub(super) struct Listeners {
    pub(super) plain: SocketAddr,
    controller: SocketAddr,
    sasl: SocketAddr,
    tls: SocketAddr,
    mutual_tls: SocketAddr,
}

impl Listeners {
    pub(super) fn find_free() -> Result<Self> {
        Ok(Self {
            plain: reserve_address()?,
            controller: reserve_address()?,
            sasl: reserve_address()?,
            tls: reserve_address()?,
            mutual_tls: reserve_address()?,
        })
    }

    pub(super) fn to_logins(self, certificates: &Path) -> Logins {
        let Self { sasl, tls, mutual_tls, .. } = self;
        Logins { sasl, tls, mutual_tls, certificates: certificates.to_owned() }
    }
}

/// Returns the `server.properties` of node `id`. Its paths are relative to the node's folder.
pub(super) fn format_properties(options: &Options, all: &[Listeners], id: usize) -> String {
    let voters: Vec<String> =
        all.iter().enumerate().map(|(id, node)| format!("{id}@{}", node.controller)).collect();
    let voters = voters.join(",");
    let replicas = all.len();
    let min_in_sync = all.len().min(2);
    let Listeners { plain, controller, sasl, tls, mutual_tls } = all[id];
    let (secure, logins) = if options.logins {
        (format!(",SASL://{sasl},TLS://{tls},MUTUAL://{mutual_tls}"), format_logins())
    } else {
        Default::default()
    };
    let sizes = if options.benchmark { "" } else { FOR_TESTS };
    format!(
        "{FOR_ALL}{sizes}{logins}node.id={id}
controller.quorum.voters={voters}
listeners=PLAINTEXT://{plain},CONTROLLER://{controller}{secure}
default.replication.factor={replicas}
offsets.topic.replication.factor={replicas}
transaction.state.log.replication.factor={replicas}
transaction.state.log.num.partitions={replicas}
min.insync.replicas={min_in_sync}
transaction.state.log.min.isr={min_in_sync}
{}
",
        options.settings
    )
}

fn format_logins() -> String {
    let mut text = "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,\
        SASL:SASL_PLAINTEXT,TLS:SASL_SSL,MUTUAL:SASL_SSL
sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:ANONYMOUS
ssl.keystore.type=PEM
ssl.keystore.location=server.pem
ssl.truststore.type=PEM
ssl.truststore.location=authority.crt
listener.name.mutual.ssl.client.auth=required
"
    .to_owned();
    let plain = format!("plain.PlainLoginModule required user_{PLAIN_USER}=\"{PLAIN_PASSWORD}\"");
    let scram = "scram.ScramLoginModule required";
    for listener in ["sasl", "tls", "mutual"] {
        for (mechanism, module) in
            [("plain", plain.as_str()), ("scram-sha-256", scram), ("scram-sha-512", scram)]
        {
            text += &format!(
                "listener.name.{listener}.{mechanism}.sasl.jaas.config=\
                 org.apache.kafka.common.security.{module};\n"
            );
        }
    }
    text
}
