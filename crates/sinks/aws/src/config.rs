//! The settings of `kind = "sqs"` and `kind = "sns"`.

use std::path::PathBuf;
use std::time::Duration;

use postrider_core::safety::check_accept;
use postrider_core::{Error, Result, Secret, Unroutable};
use postrider_encoding::{Encoding, MessageConfig};
use postrider_settings::Settings;
use postrider_settings::units::{KIB, MIB, TIMEOUTS};
use postrider_transport::TlsConfig;

use crate::codes;
use crate::encode::{MAX_ATTRIBUTES, is_attribute_name};

/// Settings of the sink that sends to a queue of Amazon SQS.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct SqsConfig {
    /// The queue's URL. Its name may have placeholders such as `{topic}`.
    #[setting(required)]
    pub queue_url: String,
    /// The login, the connection and the form of messages.
    #[setting(flatten)]
    pub aws: AwsConfig,
}

/// Settings of the sink that publishes to a topic of Amazon SNS.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct SnsConfig {
    /// The topic's ARN. Its name may have placeholders such as `{topic}`.
    #[setting(required)]
    pub topic_arn: String,
    /// The topic's `MaximumMessageSize`. A larger message is parked without being sent.
    #[setting(default = "256KiB", shape = Size, range = 2 * KIB..=MIB)]
    pub max_message_size: usize,
    /// The login, the connection and the form of messages.
    #[setting(flatten)]
    pub aws: AwsConfig,
}

/// The settings that SQS and SNS share.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct AwsConfig {
    /// The AWS region, if the queue's URL or the topic's ARN does not name it.
    pub region: Option<String>,
    /// Where to send requests: a VPC or FIPS endpoint, or an emulator. By default the queue's host,
    /// or SNS in the topic's region.
    pub endpoint: Option<String>,
    /// The id of a fixed access key. Without it, AWS's chain of credentials applies.
    pub access_key_id: Option<Secret>,
    /// The secret of `access_key_id`.
    pub secret_access_key: Option<Secret>,
    /// The session token, if `access_key_id` is temporary.
    pub session_token: Option<Secret>,
    /// PEM file with the CA certificates of the service that issues credentials, such as STS.
    pub token_ca_file: Option<PathBuf>,
    /// The format of the message.
    pub encoding: Encoding,
    /// The `source` attribute of CloudEvents; by default `/postrider`.
    pub source: Option<String>,
    /// The headers, names and body that the consumers expect.
    #[setting(flatten)]
    pub message: MessageConfig,
    /// Up to nine attributes that come first when a message has more than AWS's ten. Name those
    /// that filter policies read.
    #[setting(shape = Texts)]
    pub first_attributes: Vec<String>,
    /// Sends the key as the message group to a standard queue or topic too, for fair queues.
    /// That keeps no order.
    pub fair_queue: bool,
    /// What happens to an event whose queue or topic does not exist.
    pub unroutable: Unroutable,
    /// The risks to take instead of waiting: `aws.fifo` or `aws.subscriptions`.
    #[setting(shape = Texts, comma_separated)]
    pub accept: Vec<String>,
    /// The maximum number of concurrent requests, each with up to ten events.
    #[setting(default = "16", range = 1..=1_024)]
    pub concurrency: usize,
    /// How long a request may take, including connecting, before its events are sent again.
    #[setting(default = "10s", range = TIMEOUTS)]
    pub timeout: Duration,
    /// How long connecting, or getting credentials, may take.
    #[setting(default = "5s", range = TIMEOUTS)]
    pub connect_timeout: Duration,
    /// TLS certificates, and whether unencrypted connections to other hosts are allowed.
    #[setting(flatten)]
    pub tls: TlsConfig,
}

impl AwsConfig {
    /// Checks the settings that depend on each other, and the form of names and credentials.
    pub(crate) fn check(&self) -> Result<()> {
        self.tls.check()?;
        check_accept(&self.accept, codes::AWS)?;
        let names = &self.first_attributes;
        if let Some(name) = names.iter().find(|name| !is_attribute_name(name)) {
            let problem = format!("AWS does not allow the name {name:?}");
            let remedy = "use letters, digits, - and _";
            return Err(Error::for_setting("first_attributes", problem).with_remedy(remedy));
        }
        let keys = [&self.access_key_id, &self.secret_access_key, &self.session_token];
        // The SDK puts the credentials into headers, and panics at a character that a header cannot
        // hold.
        let is_word = |key: &Secret| key.expose().bytes().all(|byte| byte.is_ascii_graphic());
        let (key, problem, remedy) = match keys {
            _ if names.len() >= MAX_ATTRIBUTES => {
                ("first_attributes", "has too many names", "keep nine")
            }
            [Some(_), None, _] => ("secret_access_key", "is missing", "access_key_id needs it"),
            [None, Some(_), _] | [None, _, Some(_)] => {
                ("access_key_id", "is missing", "secret_access_key and session_token need it")
            }
            _ if !keys.into_iter().flatten().all(is_word) => (
                "access_key_id",
                "it, its secret or its session token has a space or a character that is not ASCII",
                "copy them again",
            ),
            _ => return Ok(()),
        };
        Err(Error::for_setting(key, problem).with_remedy(remedy))
    }
}
