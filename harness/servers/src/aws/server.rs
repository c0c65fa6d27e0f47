//! ElasticMQ and moto: their start, and the calls that tests make. Both keep messages in memory.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::front::Request;
use super::message::Message;
use crate::error::{Error, IoContext, Result};
use crate::folder::Medium;
use crate::process::Process;
use crate::{ports, programs};

/// The packages of moto's environment, as pip reads them.
pub const MOTO_REQUIREMENTS: &str = include_str!("../../moto-requirements.txt");
/// The region of every queue and topic.
pub const REGION: &str = "eu-west-1";
const ACCOUNT: &str = "123456789012";
const POM: &str = include_str!("../../elasticmq-pom.xml");
const RECEIPT: &str = "installed.txt";
const PATIENCE: Duration = Duration::from_secs(120);

/// Returns the folder of moto's virtual environment, and its receipt.
pub fn locate_moto() -> (PathBuf, PathBuf) {
    let folder = programs::cache_folder("moto");
    (folder.clone(), folder.join(RECEIPT))
}

/// Returns whether exactly [`MOTO_REQUIREMENTS`] are installed.
pub fn is_moto_installed() -> bool {
    fs::read_to_string(locate_moto().1).is_ok_and(|text| text == MOTO_REQUIREMENTS)
}

/// Returns whether the version of `harness/servers/elasticmq-pom.xml` is installed.
pub fn is_elasticmq_installed() -> bool {
    let receipt = programs::cache_folder("elasticmq").join(RECEIPT);
    fs::read_to_string(receipt).is_ok_and(|text| text == POM)
}

/// Installs ElasticMQ again.
///
/// # Errors
///
/// If Maven is missing or fails.
pub fn install_elasticmq() -> Result<()> {
    let installing = || "install ElasticMQ".to_owned();
    let folder = programs::cache_folder("elasticmq");
    if folder.exists() {
        fs::remove_dir_all(&folder).during(installing)?;
    }
    fs::create_dir_all(&folder).during(installing)?;
    fs::write(folder.join("pom.xml"), POM).during(installing)?;
    let mut maven = Command::new(programs::find("mvn")?);
    maven.args(["--batch-mode", "--quiet", "--strict-checksums"]);
    programs::finish("mvn", maven.current_dir(&folder))?;
    fs::write(folder.join(RECEIPT), POM).during(installing)
}

/// Returns a queue's URL at this port of the loopback interface.
pub fn format_queue_url(port: u16, name: &str) -> String {
    format!("http://127.0.0.1:{port}/{ACCOUNT}/{name}")
}

/// Returns a topic's ARN. A sink with it also needs an `endpoint`, or it would call AWS.
pub fn format_topic_arn(name: &str) -> String {
    format!("arn:aws:sns:{REGION}:{ACCOUNT}:{name}")
}

/// ElasticMQ or moto. It ends with this value. A call fails if the server refuses it.
pub struct AwsServer {
    _process: Process,
    address: SocketAddr,
}

impl AwsServer {
    /// Starts ElasticMQ, which has SQS with its limits. That takes several processor seconds.
    pub fn start_elasticmq() -> Result<Self> {
        if !is_elasticmq_installed() {
            return Err(Error::missing("ElasticMQ"));
        }
        let port = ports::reserve_port()?;
        let mut java = Command::new(programs::find("java")?);
        java.args(["-XX:+UseSerialGC", "-XX:-UsePerfData", "-XX:TieredStopAtLevel=1", "-Xmx1g"]);
        let settings = format!(
            "node-address.host=127.0.0.1 node-address.port={port} rest-sqs.bind-port={port} \
             rest-sqs.bind-hostname=127.0.0.1 rest-sqs.sqs-limits=strict rest-stats.enabled=false \
             aws.region={REGION} aws.accountId={ACCOUNT} file.encoding=UTF-8"
        );
        java.args(settings.split(' ').map(|setting| format!("-D{setting}")));
        java.arg("-cp").arg(programs::cache_folder("elasticmq").join("target/dependency/*"));
        Self::launch("elasticmq", java.arg("org.elasticmq.server.Main"), port, "started in")
    }

    /// Starts moto, which has SNS and a lenient SQS.
    pub fn start_moto() -> Result<Self> {
        if !is_moto_installed() {
            return Err(Error::missing("moto"));
        }
        let port = ports::reserve_port()?;
        let mut moto = Command::new(locate_moto().0.join("bin/moto_server"));
        moto.args(["-H", "127.0.0.1", "-p", &port.to_string()]);
        Self::launch("moto", moto.env("AWS_EC2_METADATA_DISABLED", "true"), port, "Running on")
    }

    fn launch(name: &'static str, command: &mut Command, port: u16, ready: &str) -> Result<Self> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let mut process = Process::create(name, Medium::Memory)?;
        process.spawn(command)?;
        process.wait_until_ready(PATIENCE, ready, address)?;
        Ok(Self { _process: process, address })
    }

    /// Returns where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Creates a queue, which is FIFO if its name says so.
    pub fn create_queue(&self, name: &str) -> Result<()> {
        let fifo = if name.ends_with(".fifo") { json!({"FifoQueue": "true"}) } else { json!({}) };
        self.call("CreateQueue", name, json!({"QueueName": name, "Attributes": fifo})).map(drop)
    }

    /// Creates a topic that delivers raw messages to a new queue of the same name.
    pub fn create_topic(&self, name: &str) -> Result<()> {
        self.create_queue(name)?;
        let set =
            |key, value| format!("Attributes.entry.1.key={key}&Attributes.entry.1.value={value}");
        let fifo = set("FifoTopic", name.ends_with(".fifo"));
        self.post("sns", None, format!("Action=CreateTopic&Name={name}&{fifo}"))?;
        let topic = format_topic_arn(name);
        let queue = topic.replace(":sns:", ":sqs:");
        let raw = set("RawMessageDelivery", true);
        let form = format!("Action=Subscribe&Protocol=sqs&TopicArn={topic}&Endpoint={queue}&{raw}");
        self.post("sns", None, form).map(drop)
    }

    /// Returns how many messages wait in a queue.
    pub fn count_messages(&self, queue: &str) -> Result<u64> {
        let name = "ApproximateNumberOfMessages";
        let answer = self.call("GetQueueAttributes", queue, json!({"AttributeNames": [name]}))?;
        let count = answer["Attributes"][name].as_str().and_then(|text| text.parse().ok());
        count.ok_or_else(|| Error::failed("counting messages", answer.to_string()))
    }

    /// Receives and deletes all messages of a queue, and returns them in the order of receiving.
    pub fn drain(&self, queue: &str) -> Result<Vec<Message>> {
        let mut all = Vec::new();
        let ask = json!({
            "MaxNumberOfMessages": 10, "AttributeNames": ["All"], "MessageAttributeNames": ["All"],
        });
        loop {
            let answer = self.call("ReceiveMessage", queue, ask.clone())?;
            let mut handles = Vec::new();
            for one in answer["Messages"].as_array().into_iter().flatten() {
                let malformed = || Error::failed("decoding a message", one.to_string());
                all.push(Message::decode(one).ok_or_else(malformed)?);
                handles
                    .push(json!({"Id": one["MessageId"], "ReceiptHandle": one["ReceiptHandle"]}));
            }
            if handles.is_empty() {
                return Ok(all);
            }
            self.call("DeleteMessageBatch", queue, json!({"Entries": handles}))?;
        }
    }

    /// Calls an action of SQS on a queue.
    pub fn call(&self, action: &str, queue: &str, mut fields: Value) -> Result<Value> {
        fields["QueueUrl"] = format_queue_url(self.address.port(), queue).into();
        let answer = self.post("sqs", Some(action), fields.to_string())?;
        Ok(serde_json::from_str(&answer).unwrap_or_default())
    }

    fn post(&self, service: &str, action: Option<&str>, body: String) -> Result<String> {
        // moto finds the service and the region in the signature's scope.
        let scope = format!("Credential=dummy/20260101/{REGION}/{service}/aws4_request");
        let format = if action.is_some() { "x-amz-json-1.0" } else { "x-www-form-urlencoded" };
        let headers = [
            ("host", self.address.to_string()),
            ("authorization", format!("AWS4-HMAC-SHA256 {scope}, SignedHeaders=host, Signature=0")),
            ("content-type", format!("application/{format}")),
        ];
        let target = action.map(|action| ("x-amz-target", format!("AmazonSQS.{action}")));
        let headers = headers.into_iter().chain(target).map(|(name, value)| (name.into(), value));
        let reply = Request { headers: headers.collect(), body }.send_to(self.address)?;
        if reply.status != 200 {
            return Err(Error::failed(action.unwrap_or(service), reply.body));
        }
        Ok(reply.body)
    }
}
