//! Apache Kafka, one node or three: a topic of one partition, of which only what is committed
//! counts. The schedules take turns with the values of the setting `transactions`. Busy keys always
//! get named transactions, and their topic may grow.
//!
//! Invariant: relays have no more events under way, all together, than `under_way` in the topic's
//! nature. Node 0 stands behind the proxy, and is the one that is stopped and killed. It gets the
//! lead back whenever it has started, so that the next fault hits the leader too.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use postrider_conformance::sink::ReceivedMessage;
use postrider_servers::fixtures::kafka::{Isolation, Reader, Record, decode};
use postrider_servers::kafka::protocol::NOT_ENOUGH_REPLICAS;
use postrider_servers::kafka::{Kafka, KafkaProxy, Options};

use super::kind::{SinkKind, Start};
use super::nats::to_received;
use super::registry::Registry;
use crate::broker::server::{AcceptMode, BrokerProfile, PATIENCE, Server};
use crate::schedule::{Schedule, SinkProfile};
use crate::writer::LARGEST;

/// `--sink kafka`.
pub const KIND: SinkKind = SinkKind {
    // The client library waits until a time of the wall clock. libfaketime moves the clock that is
    // read, not the one that the kernel waits by.
    profile: SinkProfile { can_shift_clock: false, ..SinkProfile::new("kafka") },
    about: "Records of a topic of Apache Kafka",
    start: Start::Broker(|schedule, _| Ok(Box::new(Topic::start(schedule)?))),
};

/// `--sink kafka-registry`.
pub const WITH_REGISTRY: SinkKind = SinkKind {
    profile: SinkProfile { name: "kafka-registry", ..KIND.profile },
    about: "Kafka, with a schema registry that stops, hangs, throttles and refuses",
    start: Start::Broker(|schedule, _| {
        Ok(Box::new(Topic { registry: Some(Registry::start()?), ..Topic::start(schedule)? }))
    }),
};

const TOPIC: &str = "events";
/// Where the sink notes what it committed.
const NOTES: &str = "notes";
/// With one, the topic has an order of its own.
const PARTITION: i32 = 0;
const LIMIT: &str = "max.message.bytes";
/// The largest record that the topic takes while it refuses: about one event in a hundred is
/// larger.
const SMALL_BYTES: &str = "40000";
/// Far above the largest event.
const ANY_BYTES: &str = "1000000";
/// Events in the producer of a sink without transactions (`queue.buffering.max.messages`, in a
/// hurry): few, so that little is unconfirmed.
const QUEUED: u64 = 16;
/// The most events in a transaction, whose commit may be unconfirmed.
const IN_TRANSACTION: u64 = 8_192;
/// A producer that was given up may still have its events under way beside the next one's.
const PRODUCERS: u64 = 2;
/// A quota that the writer exceeds, in bytes a second.
const QUOTA: f64 = 50_000.0;
/// What the proxy waits before each piece while the broker is slow.
const SLOW: Duration = Duration::from_millis(20);

/// The setting `transactions`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Transactions {
    Default,
    Off,
    Named,
}

/// A running server with its topic.
struct Topic {
    server: Kafka,
    proxy: KafkaProxy,
    registry: Option<Registry>,
    /// Connected to the server that runs now.
    reader: Option<Reader>,
    relays: u64,
    transactions: Transactions,
    /// The offsets of the records that were read last, unless the topic has grown.
    offsets: Vec<u64>,
    has_busy_keys: bool,
    has_grown: bool,
}

impl Topic {
    fn start(schedule: &Schedule) -> Result<Self> {
        let options = Options { nodes: schedule.kafka_nodes, ..Options::default() };
        let server = Kafka::launch(&options).context("start Kafka")?;
        let proxy = KafkaProxy::start(&server.addresses()).context("start a way to it")?;
        let relays = schedule.relays as u64;
        let transactions = match schedule.index % 4 {
            0 if !schedule.busy_keys => Transactions::Default,
            2 if !schedule.busy_keys => Transactions::Off,
            _ => Transactions::Named,
        };
        for name in [TOPIC, NOTES] {
            server.admin().create_topic(name, 1, &[("message.timestamp.type", "LogAppendTime")])?;
        }
        let has_busy_keys = schedule.busy_keys;
        let topic = Self {
            server,
            proxy,
            registry: None,
            reader: None,
            relays,
            transactions,
            offsets: Vec::new(),
            has_busy_keys,
            has_grown: false,
        };
        topic.make_first_node_leader()?;
        Ok(topic)
    }

    fn make_first_node_leader(&self) -> Result<()> {
        if self.can_fail_over() {
            self.server.admin().assign_partition(TOPIC, &[0, 1, 2])?;
        }
        Ok(())
    }

    /// Reads all partitions in the order of arrival. Fails if a key has moved more than once.
    fn read_partitions(&mut self) -> Result<Vec<Result<ReceivedMessage>>> {
        let mut records = self.open_reader()?.read_topic(TOPIC)?;
        records.sort_by_key(|record| record.timestamp().to_millis());
        let mut partitions = HashMap::new();
        for record in &records {
            let before = partitions.insert(record.key(), record.partition()).unwrap_or(PARTITION);
            ensure!(before == PARTITION || before == record.partition(), "a key has moved back");
        }
        Ok(to_received(records.iter().map(decode)))
    }

    fn open_reader(&mut self) -> Result<&Reader> {
        if !self.server.is_running() {
            bail!("the broker is away");
        }
        if self.reader.is_none() {
            let brokers = self.server.address().to_string();
            self.reader = Some(Reader::new(&brokers, Isolation::Committed, PATIENCE)?);
        }
        self.reader.as_ref().context("there is a reader")
    }
}

impl Server for Topic {
    fn address(&self) -> SocketAddr {
        self.proxy.address()
    }

    fn profile(&self) -> BrokerProfile {
        let is_off = self.transactions == Transactions::Off;
        let under_way = self.relays * if is_off { QUEUED * PRODUCERS } else { IN_TRANSACTION };
        let drops_repetitions = self.transactions == Transactions::Named;
        BrokerProfile { drops_repetitions, under_way, slow: SLOW }
    }

    fn format_settings(&self, port: u16) -> String {
        self.proxy.advertise_port(port);
        let transactions = match self.transactions {
            Transactions::Default => String::new(),
            Transactions::Off => "transactions = false\n".to_owned(),
            Transactions::Named => {
                format!("transactions = \"faults\"\ntransactions_topic = \"{NOTES}\"\n")
            }
        };
        let others: String =
            self.proxy.addresses()[1..].iter().map(|at| format!(",{at}")).collect();
        let brokers = format!("127.0.0.1:{port}{others}");
        format!("kind = \"kafka\"\nbrokers = \"{brokers}\"\ntopic = \"{TOPIC}\"\n{transactions}")
            + &self.registry.as_ref().map(Registry::format_settings).unwrap_or_default()
    }

    /// Requests stay below what the proxy cuts after, so that each comes through some time.
    fn fast_settings(&self) -> &'static str {
        const { assert!(LARGEST >= 65_536, "batch.size below is smaller") };
        if self.has_busy_keys {
            return "timeout = \"3s\"\nconnect_timeout = \"3s\"\nlibrdkafka = \
                    { \"batch.size\" = \"65536\", \
                    \"topic.metadata.refresh.interval.ms\" = \"500\", \
                    \"metadata.max.age.ms\" = \"900000\" }\n";
        }
        if self.transactions != Transactions::Off {
            return "timeout = \"3s\"\nconnect_timeout = \"3s\"\n\
                    librdkafka = { \"batch.size\" = \"65536\" }\n";
        }
        "timeout = \"3s\"\nconnect_timeout = \"3s\"\n\
         librdkafka = { \"queue.buffering.max.messages\" = \"16\", \"batch.size\" = \"65536\" }\n"
    }

    fn can_fail_over(&self) -> bool {
        self.proxy.addresses().len() > 1
    }

    fn stop(&mut self) -> Result<()> {
        self.reader = None;
        Ok(self.server.stop(0)?)
    }

    fn kill(&mut self) -> Result<()> {
        self.reader = None;
        Ok(self.server.kill(0)?)
    }

    fn start_again(&mut self) -> Result<()> {
        if !self.server.is_running() {
            self.server.start_again()?;
            self.make_first_node_leader()?;
        }
        Ok(())
    }

    fn take(&mut self, what: AcceptMode) -> Result<()> {
        self.proxy.refuse((what == AcceptMode::Nothing).then_some(NOT_ENOUGH_REPLICAS));
        let limit = match what {
            AcceptMode::Nothing => return Ok(()),
            AcceptMode::Small => SMALL_BYTES,
            AcceptMode::All => ANY_BYTES,
        };
        Ok(self.server.admin().configure_topic(TOPIC, LIMIT, limit)?)
    }

    fn limit(&mut self, is_limited: bool) -> Result<()> {
        Ok(self.server.admin().set_quota("postrider", is_limited.then_some(QUOTA))?)
    }

    fn grow(&mut self) -> Result<()> {
        self.has_grown = true;
        Ok(self.server.admin().set_partitions(TOPIC, 4)?)
    }

    fn end_own_faults(&self) {
        self.registry.iter().for_each(Registry::heal);
    }

    fn count_own_faults(&self) -> Vec<(&'static str, usize)> {
        self.registry.iter().flat_map(Registry::count_faults).collect()
    }

    fn count(&mut self) -> Result<u64> {
        if self.has_grown {
            return Ok(self.open_reader()?.count_offsets(TOPIC)?);
        }
        let Range { start, end } = self.open_reader()?.fetch_offsets(TOPIC, PARTITION)?;
        ensure!(start == 0, "the topic begins at {start}: records were deleted");
        u64::try_from(end).context("an offset is not negative")
    }

    fn find_place(&self, index: usize) -> Option<u64> {
        self.offsets.get(index).copied()
    }

    /// Reads what is committed.
    fn read_stored(&mut self) -> Result<Vec<Result<ReceivedMessage>>> {
        if self.has_grown {
            return self.read_partitions();
        }
        let records = self.open_reader()?.read_to_end(TOPIC)?;
        let has_no_gap = (0..).zip(&records).all(|(offset, record)| record.offset() == offset);
        ensure!(self.transactions != Transactions::Off || has_no_gap, "a record is missing");
        self.offsets = records.iter().map(|record| record.offset().unsigned_abs()).collect();
        let stored = to_received(records.iter().map(decode));
        let Some(registry) = &self.registry else { return Ok(stored) };
        let events = stored.into_iter().map(|message| registry.remove_frame(message?));
        Ok(events.chain(registry.check_faults().err().map(Err)).collect())
    }
}
